apiVersion: v2
name: driftless
description: A live replica of a Teleport cluster's backend, or of DynamoDB tables, etcd keys or PostgreSQL tables
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
