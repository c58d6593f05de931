apiVersion: v2
name: driftless
description: Disaster recovery for a self-hosted Teleport cluster, with a live replica of its backends
keywords: [teleport, disaster-recovery, replication, backup]
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
