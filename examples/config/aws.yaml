# A whole cluster on DynamoDB and S3, into a second region. See docs/tutorials/whole-cluster.md.
state_dir: /var/lib/driftless
journal:
  key: "${file:/etc/driftless/journal.key}"  # from `openssl rand -hex 32`
pipelines:
  - name: state
    src: { type: dynamodb, region: us-east-1, table_name: teleport }
    dst: { type: dynamodb, region: us-west-2, table_name: teleport }
  - name: audit
    src: { type: dynamodb, layout: audit, region: us-east-1, table_name: events }
    dst: { type: dynamodb, layout: audit, region: us-west-2, table_name: events }
    manage: { stream: true }  # Teleport does not turn on the stream of its audit table
  - name: recordings
    src: { type: objects, layout: recordings, uri: "s3://acme-recordings?region=us-east-1" }
    dst: { type: objects, layout: recordings, uri: "s3://acme-recordings-us-west-2?region=us-west-2" }
    announced_by: audit
