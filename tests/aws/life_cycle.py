"""The whole life of a standby under the printed policies, and what `check` says when a right is missing."""

import copy
import json
import re

from cloud import OURS, STRANGER, VAULT
from installation import BACKUP, FIRST, REPLICA_BUCKET, STANDBY, OnMoto, policy, printed, resource
from sandbox import figure, until


class Standby(OnMoto):
    def set_up_by_hand(self, command):
        """Creates the roles and the backup's bucket from what `command` prints, and returns the policy of driftless."""
        self.init(BACKUP)
        policies = self.policies(command)
        for role, name in [("driftless", "driftless"), ("teleport", "auth_servers"), ("restore", "restore")]:
            self.grant(role, policies[name])

        writers = json.dumps([self.pod(role)["AWS_ROLE_ARN"] for role in ("driftless", "restore")])
        text = json.dumps(policies["backup_bucket"]).replace('"DRIFTLESS_ROLE_ARN"', writers)
        text = text.replace("AUTH_SERVERS_ROLE_ARN", self.pod("teleport")["AWS_ROLE_ARN"])
        self.create_locked_bucket("acme-backups", STANDBY, VAULT).put_bucket_policy(Bucket="acme-backups", Policy=text)
        self.login = self.pod("driftless")
        return policies["driftless"]

    def work(self, run, live, size=100):
        """Changes each backend in the `live` region, and waits for the other one."""
        buckets = {FIRST: "sessions", STANDBY: REPLICA_BUCKET}
        [other] = buckets.keys() - {live}
        name = f"role-{self.started}"
        self.put(f"/roles/{name}/params", resource("role", name), live)
        self.record_session(live, buckets[live], size)

        until("the role arrives", lambda: self.has(other, f"/roles/{name}/params"), run)
        until("the event arrives", lambda: len(self.items(other, "events")) == len(self.items(live, "events")), run)
        until("the recording arrives", lambda: self.recordings(FIRST, "sessions") == self.recordings(STANDBY, REPLICA_BUCKET), run)
        return f"/roles/{name}/params"

    def live_through(self):
        self.login = self.pod("driftless")
        self.command("check").output()
        run = self.follow()
        self.work(run, FIRST, size=20 << 20)
        # For some seconds after `backup`, nothing proves that the replica is as new, and `--source-lost` rightly refuses.
        for line in ["check", "verify", "promote --dry-run --source-lost", "backup", "backup verify", "history"]:
            self.command(line).output()
        self.assertFalse(self.command("gate", **self.pod("teleport")).succeeds())

        for live in (STANDBY, FIRST):
            self.command("promote --servers-stopped").output()
            if live == STANDBY:
                self.command("gate", **self.pod("teleport")).output()
            self.command("failback").output()
            role = self.work(run, live)

        self.command("backup").output()
        self.stop(run)
        tables = self.client("dynamodb", FIRST)
        tables.update_table(TableName="teleport", DeletionProtectionEnabled=False)
        tables.delete_table(TableName="teleport")
        self.command("restore --identity identity.txt --to src --force --servers-stopped", **self.pod("restore")).output()
        self.assertTrue(self.has(FIRST, role))

        self.assertEqual(self.cloud.denied, [])
        allowed = self.cloud.allowed
        self.assertLessEqual({"dynamodb:GetRecords", "dynamodb:CreateTable", "s3:PutObject"}, dict(allowed).keys())
        figure(f"{type(self).__name__} on moto: 0 of {len(allowed)} calls were denied; they use {len(dict(allowed))} actions")


class LifeCycle(Standby):
    def test_no_call_is_denied(self):
        self.set_up_by_hand("failback")
        self.live_through()

    def test_a_backup_can_assume_a_role_in_another_account(self):
        self.init(BACKUP)
        config = self.folder / "clone.yaml"
        role = f"backup:\n      role_arn: arn:aws:iam::{VAULT}:role/standby-vault\n"
        config.write_text(config.read_text().replace("backup:\n", role))
        document = self.policies("check")["driftless"]
        self.grant("driftless", document)
        self.grant("vault", document, VAULT)
        self.create_locked_bucket("acme-backups", STANDBY, VAULT)

        self.login = self.pod("driftless")
        self.command("backup").output()
        self.assertTrue(self.recordings(STANDBY, "acme-backups", VAULT))
        self.assertEqual(self.cloud.denied, [])


class Rights(Standby):
    ALWAYS_TRIED = r":(DescribeStream|GetShardIterator|GetRecords|(Put|Update|Delete|ConditionCheck)Item|PutObject)$"

    def test_check_tries_each_action_or_names_it(self):
        whole = self.set_up_by_hand("check")
        run = self.follow()
        self.work(run, FIRST)
        self.stop(run)
        self.command("check").output()
        before = self.items(STANDBY), self.recordings(STANDBY, REPLICA_BUCKET)

        tried, named = [], []
        for statement in whole["Statement"]:
            for action in statement["Action"]:
                less = copy.deepcopy(whole)
                less["Statement"].append({"Effect": "Deny", "Action": action, "Resource": statement["Resource"]})
                self.grant("driftless", less)
                check = self.command("check")
                with self.subTest(action=action, resource=statement["Resource"]):
                    if check.succeeds():
                        self.assertNotRegex(action, self.ALWAYS_TRIED)
                        self.assertRegex(printed(check), rf"rights not tried: (\S+, )*{action}\b")
                        named.append(action)
                    else:
                        self.assertIn(action, printed(check))
                        tried.append(action)

        self.assertEqual((self.items(STANDBY), self.recordings(STANDBY, REPLICA_BUCKET)), before)
        figure(f"rights: `check` fails without each of {len(tried)}, and names the other {len(named)} as not tried")

    def test_auth_servers_may_rotate_keys_and_search_athena(self):
        self.init()
        log = "athena://db.events?locationS3=s3://long/events&topicArn=arn:aws:sns:eu-central-1:1:t&workgroup=audit"
        self.write("clone-standby.yaml", json.dumps({
            "teleport": {"storage": {"type": "dynamodb", "region": STANDBY, "table_name": "teleport", "audit_events_uri": log}},
            "auth_service": {"ca_key_params": {"aws_kms": {"region": STANDBY}}}}))
        document = self.policies("check")["auth_servers"]
        self.grant("teleport", document)

        search = {("StartQueryExecution", f"arn:aws:athena:{STANDBY}:{OURS}:workgroup/audit")}
        self.cloud.authorize(self.pod("teleport")["AWS_ROLE_ARN"], "athena", search, OURS)
        self.assertIn("kms:CreateKey", json.dumps(document))


class Buckets(OnMoto):
    def test_a_stranger_who_has_the_name_gets_nothing(self):
        self.init()
        s3, arn = self.create_locked_bucket(REPLICA_BUCKET, STANDBY, STRANGER), f"arn:aws:s3:::{REPLICA_BUCKET}"
        s3.put_bucket_policy(Bucket=REPLICA_BUCKET, Policy=policy({"Principal": "*", "Action": "s3:*", "Resource": [arn, f"{arn}/*"]}))

        # An administrator's policy does not help here, so the requests must.
        for line in ("check", "clone"):
            process = self.command(line)
            self.assertFalse(process.succeeds(), process)
            self.assertIn("another owner", printed(process))
        self.assertEqual(self.recordings(STANDBY, REPLICA_BUCKET, STRANGER), set())

        # Teleport's requests name no owner, so its policy must.
        self.grant("teleport", self.policies("check")["auth_servers"])
        with self.assertRaisesRegex(Exception, "AccessDenied"):
            self.cloud.authorize(self.pod("teleport")["AWS_ROLE_ARN"], "s3", {("PutObject", f"{arn}/a.tar")}, STRANGER,
                                 s3.get_bucket_policy(Bucket=REPLICA_BUCKET)["Policy"])

    def protections(self, region, bucket):
        s3, tables = self.client("s3", region), self.client("dynamodb", region)
        table = tables.describe_table(TableName="teleport")["Table"]
        backups = tables.describe_continuous_backups(TableName="teleport")["ContinuousBackupsDescription"]
        return [
            s3.get_bucket_versioning(Bucket=bucket)["Status"],
            s3.get_public_access_block(Bucket=bucket)["PublicAccessBlockConfiguration"],
            s3.get_bucket_encryption(Bucket=bucket)["ServerSideEncryptionConfiguration"],
            s3.get_object_lock_configuration(Bucket=bucket)["ObjectLockConfiguration"],
            table["DeletionProtectionEnabled"],
            table["SSEDescription"]["SSEType"],
            backups["PointInTimeRecoveryDescription"]["PointInTimeRecoveryStatus"],
        ]

    def test_a_slow_new_replica_gets_every_protection(self):
        self.init()
        self.cloud.bucket_delay = 4
        self.stop(self.follow())
        self.assertEqual(self.protections(STANDBY, REPLICA_BUCKET), self.protections(FIRST, "sessions"))

        self.client("s3", STANDBY).delete_public_access_block(Bucket=REPLICA_BUCKET)
        advice = re.search(r"--public-access-block-configuration '(.*?)'", printed(self.command("check")))[1]
        self.client("s3", STANDBY).put_public_access_block(Bucket=REPLICA_BUCKET, PublicAccessBlockConfiguration=json.loads(advice))
        self.assertNotIn("unlike its source", printed(self.command("check")))
