"""A standalone cluster moves to AWS with its audit log and its recordings, and back."""

import aws
from cluster import Machine, tsh
from failover import Failover


class Standalone(Failover):
    which_state = "--servers-stopped"

    def build(self):
        _, self.region = aws.start(self)
        self.region.create_bucket("sessions")
        self.destination = ["--standby", self.region.name, "--to", "dynamodb://teleport",
                            "--to-audit", "dynamodb://events", "--to-recordings", "s3://sessions/records"]
        self.build_on("", own_disk=False)
        # The new server sees none of the old files.
        self.standby = Machine(self, "standby", self.standby.config, own_disk=True)

    def lose_region(self):
        self.ssh()
        self.play_all()
        self.home.stop()

    def restore_region(self):
        events = self.region.client("dynamodb").scan(TableName="events")["Items"]
        old = [event for event in events if event["SessionID"]["S"] == self.sessions[0]]
        self.assertTrue(old and not any("Expires" in event for event in old), "log files keep events for ever")

    def settle(self, operator, machine):
        listed = tsh(self, "olga", "recordings", "ls").output()
        for session in self.sessions:
            self.assertEqual(listed.count(session), 1, listed)
