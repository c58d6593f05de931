"""A cluster's tables and bucket, and the file that `init` writes for them. No Teleport runs: the tests write its items."""

import base64
import hashlib
import json
import re
import signal
import time
import uuid

from cloud import OURS, VAULT, Cloud
from sandbox import CLUSTER, REGIONS, Sandbox, driftless, until

FIRST, STANDBY = REGIONS
REPLICA_BUCKET = f"sessions-{STANDBY}"
BACKUP = f"s3://acme-backups/teleport?region={STANDBY}&expected_bucket_owner={VAULT}"
ADMINISTRATOR = {"AWS_ACCESS_KEY_ID": OURS, "AWS_SECRET_ACCESS_KEY": "planted-secret"}


def resource(kind, name, **spec):
    return {"kind": kind, "version": "v2", "metadata": {"name": name}, "spec": spec}


def item(key, value):
    return {"HashKey": {"S": "teleport"}, "FullPath": {"S": f"teleport{key}"}, "Value": {"B": json.dumps(value)},
            "Revision": {"S": str(uuid.uuid4())}}


def key_schema(*names):
    return [{"AttributeName": name, "KeyType": kind} for name, kind in zip(names, ("HASH", "RANGE"))]


def policy(*statements):
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow"} | one for one in statements]})


def printed(process):
    process.succeeds()
    return " ".join((process.out.read_text() + process.err.read_text()).split())


class Installation(Sandbox):
    """A subclass has `client(service, region)`. Commands log in with the variables in `login`."""

    login = ADMINISTRATOR

    def create_table(self, name, types, **more):
        tables = self.client("dynamodb", FIRST)
        tables.create_table(
            TableName=name, BillingMode="PAY_PER_REQUEST", KeySchema=key_schema(*types), **more,
            AttributeDefinitions=[{"AttributeName": key, "AttributeType": kind} for key, kind in types.items()])
        tables.update_time_to_live(TableName=name, TimeToLiveSpecification={"Enabled": True, "AttributeName": "Expires"})

    def create_cluster(self, **more):
        self.create_table("teleport", {"HashKey": "S", "FullPath": "S"}, **more,
                          StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"})
        pair = {"cert": base64.b64encode(self.ca.read_bytes()).decode(), "key": base64.b64encode(b"planted-key").decode()}
        self.put("/cluster_configuration/name", resource("cluster_name", CLUSTER, cluster_name=CLUSTER, cluster_id="id"))
        for kind in ("host", "user"):
            authority = resource("cert_authority", CLUSTER, type=kind, cluster_name=CLUSTER, active_keys={"tls": [pair]})
            self.put(f"/authorities/{kind}/{CLUSTER}", authority)

    def put(self, key, value, region=FIRST):
        self.client("dynamodb", region).put_item(TableName="teleport", Item=item(key, value))

    def items(self, region, table="teleport"):
        tables = self.client("dynamodb", region)
        return tables.scan(TableName=table)["Items"] if table in tables.list_tables()["TableNames"] else []

    def has(self, region, key):
        return any(one["FullPath"]["S"] == f"teleport{key}" for one in self.items(region))

    def command(self, line, **variables):
        words = line.split()
        return self.start(driftless(), *words, name=words[0], DRIFTLESS_CONFIG="clone.yaml", **self.login | variables)

    def views(self):
        status = self.command("status --json")
        status.succeeds()
        return json.loads(status.out.read_text() or "{}").get("pipelines", [])

    def follow(self):
        run = self.command("run")
        until("all pipelines follow", lambda: {view["state"] for view in self.views()} == {"following"}, run)
        return run

    def stop(self, run):
        run.end(signal.SIGINT)
        run.output()


class OnMoto(Installation):
    """The state's table and the bucket have every protection."""

    def setUp(self):
        super().setUp()
        self.cloud = Cloud(self)
        self.client = self.cloud.client
        # Written once: a running process reads it at each login, and would find it empty during a second write.
        self.token = self.write("token", "planted-token")

        self.create_cluster(DeletionProtectionEnabled=True, SSESpecification={"Enabled": True, "SSEType": "KMS"})
        self.client("dynamodb", FIRST).update_continuous_backups(
            TableName="teleport", PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": True})
        index = {"IndexName": "timesearchV2", "KeySchema": key_schema("CreatedAtDate", "CreatedAt"),
                 "Projection": {"ProjectionType": "ALL"}}
        self.create_table("events", {"SessionID": "S", "EventIndex": "N", "CreatedAtDate": "S", "CreatedAt": "N"},
                          GlobalSecondaryIndexes=[index])

        s3 = self.create_locked_bucket("sessions", FIRST, OURS)
        blocks = ("BlockPublicAcls", "BlockPublicPolicy", "IgnorePublicAcls", "RestrictPublicBuckets")
        s3.put_public_access_block(Bucket="sessions", PublicAccessBlockConfiguration=dict.fromkeys(blocks, True))
        rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}}
        s3.put_bucket_encryption(Bucket="sessions", ServerSideEncryptionConfiguration={"Rules": [rule]})
        self.record_session(FIRST, "sessions")

    def create_locked_bucket(self, name, region, account):
        s3 = self.client("s3", region, account)
        s3.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": region}, ObjectLockEnabledForBucket=True)
        lock = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 30}}}
        s3.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)
        return s3

    def record_session(self, region, bucket, size=100):
        session, now = str(uuid.uuid4()), int(time.time())
        self.client("s3", region).put_object(Bucket=bucket, Key=f"{session}.tar", Body=b"r" * size, Tagging="team=a",
                                             ContentMD5=base64.b64encode(hashlib.md5(b"r" * size).digest()).decode())
        event = {"event": "session.upload", "uid": str(uuid.uuid4()), "sid": session, "ei": 1,
                 "time": time.strftime("%FT%TZ", time.gmtime(now)), "url": f"s3://{bucket}/{session}.tar"}
        self.client("dynamodb", region).put_item(TableName="events", Item={
            "SessionID": {"S": session}, "EventIndex": {"N": "1"}, "EventType": {"S": event["event"]},
            "EventNamespace": {"S": "default"}, "CreatedAt": {"N": str(now)}, "CreatedAtDate": {"S": event["time"][:10]},
            "Fields": {"S": json.dumps(event)}})

    def recordings(self, region, bucket, account=OURS):
        listing = self.client("s3", region, account).list_objects_v2(Bucket=bucket)
        return {(one["Key"], one["Size"]) for one in listing.get("Contents", [])}

    def init(self, backup=None):
        aws = {"region": FIRST, "backendTable": "teleport", "auditLogTable": "events", "sessionRecordingBucket": "sessions"}
        self.write("first.yaml", json.dumps({"clusterName": CLUSTER, "chartMode": "aws", "aws": aws}))
        more = f"--backup-to {backup}" if backup else ""
        said = self.command(f"init --helm-values first.yaml --standby {STANDBY} --enable-streams -o clone.yaml {more}").output()
        self.write("identity.txt", "".join(re.findall(r"AGE-SECRET-KEY-\w+\n", said)))

    def policies(self, command):
        lines = map(json.loads, self.command(f"{command} --print-iam --json").output().splitlines())
        return {line["role"]: line["policy"] for line in lines}

    def grant(self, role, document, account=OURS):
        iam, name = self.client("iam", "us-east-1", account), f"standby-{role}"
        if all(known["RoleName"] != name for known in iam.list_roles()["Roles"]):
            trust = policy({"Action": "sts:AssumeRole", "Principal": {"AWS": f"arn:aws:iam::{OURS}:root"}})
            iam.create_role(RoleName=name, AssumeRolePolicyDocument=trust)
        text = json.dumps(document, separators=(",", ":"))
        self.assertLess(len(text), 10240, "AWS limits the inline policies of a role")
        iam.put_role_policy(RoleName=name, PolicyName="backends", PolicyDocument=text)

    def pod(self, role):
        """Returns the variables that IRSA gives to a pod."""
        return {"AWS_ROLE_ARN": f"arn:aws:iam::{OURS}:role/standby-{role}", "AWS_REGION": STANDBY,
                "AWS_WEB_IDENTITY_TOKEN_FILE": self.token}
