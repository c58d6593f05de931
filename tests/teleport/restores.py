"""A cluster on etcd or DynamoDB has only a backup. It loses its backend, and starts again from a restore."""

import json
import re
import shutil

import aws
import cluster
from cluster import Machine, lock, role, tsh, user
from sandbox import Sandbox, driftless, figure, until


class Restore(Sandbox):
    """A subclass provides the backend, and destroys it."""

    def test_the_cluster_starts_from_its_backup(self):
        storage = self.provide()
        home = Machine(self, "home", cluster.configure(self, f"  storage: {json.dumps(storage)}"))
        home.start()
        home.wait()
        node = cluster.start_node(self)
        home.create(role("ssh", logins=["root"], node_labels={"*": "*"}), user("alice", "ssh"), user("mallory", "ssh"))
        for name in ("alice", "mallory"):
            home.sign(name)
        until("mallory gets a shell", lambda: tsh(self, "mallory", "ssh", "root@node", "true").succeeds(), node)
        pin = home.pin()

        backup = f"file://{self.folder}/bucket"
        said = self.call(driftless(), "init", "--teleport-config", home.config, "--backup-to", backup, "-o", "clone.yaml")
        archive = ["--from", backup, "--identity", self.write("identity", re.search(r"AGE-SECRET-KEY-\w+", said)[0])]
        run = self.start(driftless(), "run", "-c", "clone.yaml")
        until("the backup has begun", lambda: "the backup follows" in run.err.read_text(), run)
        home.create(lock("mallory"))
        until("the backup has the lock", lambda: self.start(driftless(), "show", *archive, "lock/mallory").succeeds(), run)

        for process in (run, home.process):
            process.end()
        self.destroy()
        for folder in ("data", "driftless-state"):
            shutil.rmtree(self.folder / folder)
        for file in (home.config, self.folder / "clone.yaml"):
            file.unlink()

        self.call(driftless(), "restore", *archive, "--to", "src")
        home.start()
        home.wait()
        self.assertEqual(home.pin(), pin)
        until("the old certificate opens a session", lambda: tsh(self, "alice", "ssh", "root@node", "true").succeeds(), node)
        self.assertFalse(tsh(self, "mallory", "ssh", "root@node", "true").succeeds())
        self.assertRaisesRegex(AssertionError, "lock targeting", home.sign, "mallory")
        figure(f"teleport {storage['type']}: after a restore, the old certificate works and the lock holds")


class RestoreEtcd(Restore):
    def provide(self):
        self.etcd = self.serve(2379, "etcd", "--data-dir", "etcd")
        return {"type": "etcd", "peers": ["http://127.0.0.1:2379"], "prefix": "/teleport", "insecure": True}

    def destroy(self):
        self.etcd.end()
        self.serve(2379, "etcd", "--data-dir", "new-etcd", "--initial-cluster-token", "new")


class RestoreDynamoDb(Restore):
    def provide(self):
        self.region, _ = aws.start(self)
        return {"type": "dynamodb", "region": self.region.name, "table_name": "teleport"}

    def destroy(self):
        dynamodb = self.region.client("dynamodb")
        dynamodb.delete_table(TableName="teleport")
        until("the table is gone", lambda: "teleport" not in dynamodb.list_tables()["TableNames"])
