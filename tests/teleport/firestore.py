"""A cluster fails over from Google's emulator of Firestore, and to it."""

import os
import signal

import aws
from failover import Failover, OnDisk
from sandbox import fixture

ADDRESS = "127.0.0.1:8618"
STORAGE = f"""\
  storage:
    type: firestore
    project_id: home
    collection_name: state
    endpoint: {ADDRESS}
    audit_events_uri: ["firestore://events?projectID=home&endpoint={ADDRESS}"]"""


def emulator(sandbox):
    return sandbox.serve(8618, "java", "-XX:TieredStopAtLevel=1", "-cp", fixture("firestore/emulator.jar"),
                         "com.google.cloud.datastore.emulator.firestore.CloudFirestore", "--host=127.0.0.1", "--port=8618")


class FromFirestore(Failover):
    def build(self):
        self.emulator, (_, self.second) = emulator(self), aws.start(self)
        self.second.create_bucket("sessions")
        region, tapes = f"?region={self.second.name}", self.folder / "tapes"
        tapes.mkdir()
        self.destination = ["--to", f"dynamodb://teleport{region}", "--to-audit", f"dynamodb://events{region}",
                            "--to-recordings", f"s3://sessions/records{region}"]
        self.build_on(f"{STORAGE}\n    audit_sessions_uri: file://{tapes}", own_disk=True)

    def lose_region(self):
        self.home.process.end()
        os.killpg(self.emulator.pid, signal.SIGSTOP)

    def restore_region(self):
        os.killpg(self.emulator.pid, signal.SIGCONT)

    def settle(self, operator, machine):
        """The list of recordings is a search of the audit events."""
        listed = machine.tctl("recordings", "ls")
        for session in self.sessions:
            self.assertEqual(listed.count(session), 1, listed)


class ToFirestore(OnDisk):
    def build(self):
        emulator(self)
        super().build()
        self.destination += ["--to", f"firestore://state?projectID=standby&endpoint={ADDRESS}"]
