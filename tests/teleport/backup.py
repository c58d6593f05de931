"""A cluster loses its backend, its replica, its logs, its files and the state of driftless. A bucket and an identity are left."""

import re
import shutil
import time

import aws
import cluster
from cluster import Machine, role, tsh, user
from sandbox import Sandbox, driftless, figure, until

MAX_LOSS = 15

STORAGE = """\
  storage:
    audit_events_uri: file://{folder}/events
    audit_sessions_uri: file://{folder}/records
"""


class Backup(Sandbox):
    def ask(self, *words):
        client = tsh(self, "alice", *words)
        return client.output() if client.succeeds() else ""

    def test_an_auth_server_starts_from_the_bucket_and_the_identity_alone(self):
        _, region = aws.start(self)
        region.create_bucket("backups")
        uri = f"s3://backups/cluster?region={region.name}"
        home = Machine(self, "home", cluster.configure(self, STORAGE.format(folder=self.folder)))
        token = self.write("token", "planted-token-in-a-file")
        home.config.write_text(home.config.read_text().replace("tokens: [", f'tokens: ["app:{token}", '))
        home.start()
        home.wait()
        node = cluster.start_node(self)
        home.create(role("ssh", logins=["root"], node_labels={"*": "*"}), user("alice", "ssh", "auditor"))
        home.sign("alice")
        pin = home.pin()
        session = until("a session is recorded", lambda: self.ask("ssh", "-t", "root@node", "echo $SSH_SESSION_ID"), node).split()[-1]
        until("it plays", lambda: "session.end" in self.ask("play", "--format=json", session))
        self.write("identity", re.search(r"AGE-SECRET-KEY-\w+", self.call(
            driftless(), "init", "--teleport-config", home.config, "--standby", self.folder / "replica",
            "--backup-to", uri, "-o", "clone.yaml"))[0])
        run = self.start(driftless(), "run", "-c", "clone.yaml")
        until("the backup has begun", lambda: "the backup follows" in run.err.read_text(), run)

        # The disaster comes at the worst time: just before the third period ends.
        created, end = {}, time.monotonic() + 29
        while time.monotonic() < end:
            name = f"role-{len(created)}"
            created[name] = time.monotonic()
            home.create(role(name))
        lost_at = time.monotonic()
        run.end()
        home.process.end()
        for folder in ("data", "events", "records", "replica", "driftless-state"):
            shutil.rmtree(self.folder / folder)
        lost = (home.config, token, self.key, self.folder / "clone.yaml", self.folder / "clone-standby.yaml")
        files = {file: file.read_bytes() for file in lost}
        for file in files:
            file.unlink()

        said = self.call(driftless(), "restore", "--from", uri, "--identity", "identity", "--to", "src")
        self.assertEqual({file: file.read_bytes() for file in files}, files)
        home.start()
        home.wait()
        seconds = time.monotonic() - lost_at
        self.assertEqual(home.pin(), pin)
        self.assertIn(pin, said)
        self.assertIn(session, self.ask("recordings", "ls"), "this searches the audit events")
        self.assertIn("session.end", self.ask("play", "--format=json", session))
        restored = home.names("roles")
        loss = lost_at - min((at for name, at in created.items() if name not in restored), default=lost_at)
        self.assertLessEqual(loss, MAX_LOSS)
        until("the old certificate opens a session", lambda: tsh(self, "alice", "ssh", "root@node", "true").succeeds(), node)

        # The restore has added a snapshot of its own.
        snapshot = min((self.folder / region.name).glob("buckets/backups/cluster/snapshots/*"))
        roles = self.call("bash", "-o", "pipefail", "-c",
                          f"age -d -i identity {snapshot}/* | zstd -d"
                          """| jq -r '.value | select(.kind == "role") | .metadata.name'""").split()
        self.assertLessEqual({"access", "editor", "ssh"}, set(roles))
        figure(f"backup: serving after {seconds:.1f} s with the same pin, events and recording, {loss:.1f} s lost; jq reads {len(roles)} roles")
