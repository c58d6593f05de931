"""Proofs with a real Teleport; run.sh starts them."""

import unittest

import sandbox
from backup import Backup
from chart import Chart
from failover import Brake, DynamoDb, Kafka, Rotation, Sqlite
from lab import Lab  # noqa: F401 (runs only by name, because it needs root and Compose)
from test_cluster import TestCluster
from undo import Undo

PROOFS = (Sqlite, DynamoDb, Rotation, Brake, Backup, Undo, Kafka, TestCluster, Chart)

sandbox.isolate()
unittest.main(defaultTest=[proof.__name__ for proof in PROOFS], verbosity=2)
