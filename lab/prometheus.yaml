global: { scrape_interval: 5s, evaluation_interval: 5s }
rule_files: [rules.yaml]
scrape_configs:
  - job_name: driftless
    static_configs: [{ targets: ["driftless:9464"] }]
