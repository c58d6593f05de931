"""Proofs with a real Teleport; run.sh starts them."""

import unittest

import sandbox
from chart import Chart
from failover import Brake, DynamoDb, Kafka, Rotation, Sqlite

sandbox.isolate()
unittest.main(defaultTest=[proof.__name__ for proof in (Sqlite, DynamoDb, Rotation, Brake, Kafka, Chart)], verbosity=2)
