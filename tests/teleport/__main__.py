"""Proofs with a real Teleport; run.sh starts them."""

import unittest

import sandbox
from chart import Chart
from failover import Brake, DynamoDb, Kafka, Rotation, Sqlite
from undo import Undo

sandbox.isolate()
PROOFS = (Sqlite, DynamoDb, Rotation, Brake, Undo, Kafka, Chart)
unittest.main(defaultTest=[proof.__name__ for proof in PROOFS], verbosity=2)
