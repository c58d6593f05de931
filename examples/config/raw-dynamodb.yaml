# Any DynamoDB table. See docs/how-to/dynamodb.md.
name: orders
src:
  type: dynamodb
  region: us-east-1
  table_name: orders
  layout: raw
dst:
  type: dynamodb
  region: us-west-2
  table_name: orders
  layout: raw
manage:
  stream: true  # driftless may turn on the source's stream
state_dir: /var/lib/driftless
