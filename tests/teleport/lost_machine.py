"""A cluster with only a backup loses its machine. One `restore` brings it back on another, and no file is edited.

Each machine has a host name and a disk of its own, and mounts that disk at the same path.
"""

import json
import re
import shutil
import time

import cluster
from cluster import Machine, role, tsh, user
from postgresql import Server
from sandbox import CLUSTER, Sandbox, driftless, figure, listens, shell, until

# Seconds from the start of Teleport to a shell on a node that was not restarted.
MAX_SSH_DELAY = 30


class LostMachine(Sandbox):
    """The course of the proof. A subclass says where the cluster keeps its data, and what each restore is told."""

    def test_one_restore_brings_the_cluster_back_and_no_other_machine_changes_it(self):
        self.install()
        self.protect()
        self.lose_machine()
        self.restore()
        self.boot_old_machine()
        self.rehearse()

    def machine(self, name):
        machine = Machine(self, name, self.etc / "teleport.yaml", own_disk=True)
        machine.setup += f"; export {shell(f'HOME={self.disk}/root')}"
        return machine

    def driftless(self, machine, command, *words):
        return machine.shell(f"exec {shell(driftless(), command, *words)}", command)

    def run_driftless(self, machine):
        return self.driftless(machine, "run", "-c", self.etc / "clone.yaml")

    def status(self, machine, *words):
        status = self.driftless(machine, "status", "-c", self.etc / "clone.yaml", *words)
        status.succeeds()
        return status.out.read_text()

    def ask(self, *words):
        client = tsh(self, "alice", *words)
        return client.output() if client.succeeds() else ""

    def wait_for_backup(self, name, run):
        until(f"the backup has {name}", lambda: self.start(driftless(), "show", *self.archive, name).succeeds(), run)

    def install(self):
        self.disk = self.folder / "data"
        self.etc = self.disk / "etc"
        self.disk.mkdir()
        self.old = self.machine("old")
        files = self.folder / "old/etc"
        files.mkdir()

        config = cluster.SERVER.format(data_dir=self.disk / "teleport", storage=self.provide(files), cluster=CLUSTER,
                                       token=cluster.TOKEN, sandbox=self)
        for file in (self.key, self.certificate):
            shutil.copy(file, files)
            config = config.replace(str(file), str(self.etc / file.name))
        (files / "teleport.yaml").write_text(config)

        self.old.start()
        self.old.wait()
        self.node = cluster.start_node(self)
        self.old.create(role("ssh", logins=["root"], node_labels={"*": "*"}), user("alice", "ssh", "auditor"), user("bob", "ssh"))
        self.old.sign("alice")
        self.pin = self.old.pin()
        self.session = until("a session is recorded", lambda: self.ask("ssh", "-t", "root@node", "echo $SSH_SESSION_ID"),
                             self.node).split()[-1]
        until("it plays", lambda: "session.end" in self.ask("play", "--format=json", self.session))

    def protect(self):
        backup = f"file://{self.folder}/bucket"
        said = self.driftless(self.old, "init", "--teleport-config", self.old.config, "--backup-to", backup,
                              "-o", self.etc / "clone.yaml").output()
        self.archive = ["--from", backup, "--identity", self.write("identity", re.search(r"AGE-SECRET-KEY-\w+", said)[0])]
        # The machines share one network, so only one of them could serve the status page.
        with (self.folder / "old/etc/clone.yaml").open("a") as config:
            config.write("listen: false\n")

        self.running = self.run_driftless(self.old)
        self.wait_until_protected(self.old)
        self.old.create(role("made-before-the-loss"))
        self.wait_for_backup("role/made-before-the-loss", self.running)

    def wait_until_protected(self, machine):
        def is_protected():
            status = self.status(machine, "--json")
            if not status or json.loads(status)["verdict"]["level"] != "protected":
                return False
            [backup] = [of["backup"] for of in json.loads(status)["pipelines"] if of.get("backup")]
            return backup["complete"] and all(backup["members"].get(name) for name in ("audit", "recordings"))

        until(f"{machine.name} is protected", is_protected, self.running)
        self.assertIn("Protected", self.status(machine))

    def lose_machine(self):
        self.running.end()
        self.old.process.end()

    def restore(self):
        self.new = self.machine("new")
        began = time.monotonic()
        restore = self.driftless(self.new, "restore", *self.archive, *self.to_production(), "--wait")
        until("the recordings are restored", lambda: "recordings: added" in restore.out.read_text(), restore)
        restored = time.monotonic()

        self.new.start()
        self.new.wait()
        serving = time.monotonic() - restored
        until("the old certificate opens a session", lambda: tsh(self, "alice", "ssh", "root@node", "true").succeeds(), self.node)
        ssh_delay = time.monotonic() - restored
        self.assertIn(self.pin, restore.output())
        self.assertEqual(self.new.pin(), self.pin)
        self.assertIn("made-before-the-loss", self.new.names("roles"))
        self.assertIn(self.session, self.ask("recordings", "ls"), "this searches the audit events")
        self.assertIn("session.end", self.ask("play", "--format=json", self.session))

        started = time.monotonic()
        self.running = self.run_driftless(self.new)
        self.wait_until_protected(self.new)
        figure(f"teleport {type(self).__name__.lower()}: one restore took {restored - began:.1f} s; Teleport served "
               f"{serving:.1f} s after its start, and SSH worked after {ssh_delay:.1f} s; protected "
               f"{time.monotonic() - started:.1f} s after the start of `run`")
        with self.subTest("the node is reachable in time"):
            self.assertLessEqual(ssh_delay, MAX_SSH_DELAY)

        self.new.tctl("users", "rm", "bob")

    def boot_old_machine(self):
        self.work_beside_production(self.old)

    def rehearse(self):
        rehearsal = self.machine("rehearsal")
        restore = ["restore", *self.archive, *self.to_rehearsal()]
        mistaken = self.driftless(rehearsal, *restore, "--production")
        self.assertFalse(mistaken.succeeds(), mistaken)
        self.assertIn("production is alive on new", mistaken.err.read_text())
        self.assertEqual(list((self.folder / "rehearsal").iterdir()), [])

        self.assertIn("This is a copy", self.driftless(rehearsal, *restore).output())
        self.work_beside_production(rehearsal)

    def work_beside_production(self, machine):
        """Runs Teleport and driftless on `machine`, and checks that neither production nor its backup notices."""
        # Production has the usual ports.
        config = (self.folder / machine.name / "etc/teleport.yaml").read_text()
        config = config.replace(":3025", ":3026").replace("proxy_service:", "proxy_service:\n  enabled: false")
        machine.config = self.write(f"{machine.name}.yaml", config)
        machine.start()
        until("its auth server answers", lambda: listens(3026) and machine.shell("tctl status").succeeds(), machine.process)
        self.assertIn(self.session, machine.tctl("recordings", "ls"))

        # Production writes first, so the other machine is the last to add to the bucket.
        self.new.create(role(f"made-beside-{machine.name}"))
        self.wait_for_backup(f"role/made-beside-{machine.name}", self.running)
        run = self.run_driftless(machine)
        machine.create(role(f"made-on-{machine.name}"))
        changed = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time.time() + 1))

        def has_shipped():
            pipelines = json.loads(self.status(machine, "--json") or "{}").get("pipelines", [])
            return any(((of.get("backup") or {}).get("complete") or "") > changed for of in pipelines)

        until(f"{machine.name} has backed its change up", has_shipped, run)
        verdict = json.loads(self.status(machine, "--json"))["verdict"]
        self.assertEqual(verdict["level"], "unprotected", verdict)
        self.assertIn("as a branch", str(verdict))

        roles, users = self.restore_names(f"after-{machine.name}")
        self.assertCountEqual(roles, self.new.names("roles"))
        self.assertIn(f"made-beside-{machine.name}", roles)
        self.assertNotIn(f"made-on-{machine.name}", roles)
        self.assertEqual(users, ["alice"])
        self.assertIn("Protected", self.status(self.new))
        self.assertTrue(tsh(self, "alice", "ssh", "root@node", "true").succeeds())
        run.end()
        machine.process.end()

    def restore_names(self, folder):
        """Restores the backup into `folder`, and returns the names of its roles and of its users."""
        self.call(driftless(), "restore", *self.archive, "--to", f"sqlite://{self.folder / folder}")
        keys = self.call("sqlite3", f"{folder}/sqlite.db", "select key from kv")
        return [re.findall(f"^/{prefix}/([^/]+)/params$", keys, re.MULTILINE) for prefix in ("roles", "web/users")]


class LostSqlite(LostMachine):
    def provide(self, files):
        return ""

    def to_production(self):
        return ["--to", "src", "--production"]

    def to_rehearsal(self):
        return ["--to", f"sqlite://{self.disk}/teleport/backend", "--files-to", "/"]


class LostPostgreSql(LostMachine):
    """The database is lost with the machine. Only that machine had the certificate with which clients verify a server."""

    def provide(self, files):
        self.tls = (self.folder / "database.crt", self.folder / "database.key")
        self.issue_certificate(files / "database-ca.crt", *self.tls, ["localhost"])

        self.lost = self.empty_server(5432)
        storage = {"type": "postgresql", "conn_string": self.uri(self.lost, "state"),
                   "audit_events_uri": [self.uri(self.lost, "audit")], "audit_sessions_uri": f"file://{self.disk}/tapes"}
        (files.parent / "tapes").mkdir()
        return f"  storage: {json.dumps(storage)}"

    def empty_server(self, port):
        server = Server(self, port, self.tls)
        server.run("alter role teleport createdb")
        return server

    def uri(self, server, database):
        return server.uri(database, f"sslmode=verify-full&sslrootcert={self.etc}/database-ca.crt", "localhost")

    def lose_machine(self):
        super().lose_machine()
        self.lost.crash()

    def to_production(self):
        server = self.empty_server(5433)
        return ["--to", self.uri(server, "state"), "--to-audit", self.uri(server, "audit"), "--production", "--files-to", "/"]

    def boot_old_machine(self):
        self.assert_names_no_port("new", 5432)
        self.lost.start()
        super().boot_old_machine()

    def to_rehearsal(self):
        """Names no place for the audit events, so they go into `data_dir`."""
        return ["--to", self.uri(self.empty_server(5434), "state"), "--files-to", "/"]

    def rehearse(self):
        super().rehearse()
        self.assert_names_no_port("rehearsal", 5433)

    def assert_names_no_port(self, machine, port):
        for file in ("teleport.yaml", "clone.yaml"):
            self.assertNotIn(f":{port}", (self.folder / machine / "etc" / file).read_text())
