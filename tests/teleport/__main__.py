"""Proofs with a real Teleport; run.sh starts them."""

import unittest

import sandbox
from auto_scaling import AutoScaling
from backup import Backup
from chart import Chart
from eks import Eks
from every_kind import EveryKind
from failover import Brake, DynamoDb, Kafka, OldProxy, Rotation, Sqlite, ToEtcd, TwoPods
from firestore import FromFirestore, ToFirestore
from lost_machine import LostPostgreSql, LostSqlite
from pairs import Pairs
from postgresql import PostgreSql
from release import Release  # Needs no Teleport, so it is a proof of its own in scripts/prove.sh.
from lab import Lab  # noqa: F401 (runs only by name, because it needs root and Compose)
from restores import RestoreDynamoDb, RestoreEtcd
from sidecar import Sidecar
from standalone import Standalone
from standby_settings import StandbySettings
from test_cluster import TestCluster
from two_servers import ThreeReaders, TwoServers
from undo import Undo

PROOFS = (Sqlite, DynamoDb, Rotation, Brake, Backup, Undo, Kafka, TestCluster, Chart, Eks, TwoServers, ThreeReaders,
          FromFirestore, ToFirestore, ToEtcd, Standalone, TwoPods, OldProxy, PostgreSql, Pairs, Sidecar, AutoScaling,
          EveryKind, StandbySettings, RestoreEtcd, RestoreDynamoDb, LostSqlite, LostPostgreSql)

sandbox.isolate()
unittest.main(defaultTest=[proof.__name__ for proof in PROOFS], verbosity=2)
