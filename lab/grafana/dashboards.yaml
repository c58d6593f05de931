apiVersion: 1
providers:
  - name: driftless
    type: file
    options: { path: /etc/grafana/dashboards }
