# A daily drill of Teleport Enterprise, whose license is in the Secret `license`.
config:
  name: state
  src: { type: dynamodb, table_name: teleport, region: us-east-1 }
  dst: { type: dynamodb, table_name: teleport, region: eu-west-1 }
  standby: { operator_role: recovery }
# Usually from `--set-file standby=clone-standby.yaml`.
standby: |
  clusterName: teleport.example.com
  chartMode: aws
  aws:
    region: eu-west-1
    backendTable: teleport
    auditLogTable: teleport-events
    sessionRecordingBucket: recordings-eu-west-1
secrets: [license]
image:
  repository: registry.example.com/driftless
drill:
  enabled: true
  image: registry.example.com/driftless-drill:0.1.0
  args: [--license, /secrets/license/license.pem]
