"""What a page takes for granted: a machine with the package's user and folders, and the backends of a cluster.

All of it is in namespaces, so a page's own paths, host names and ports work. No Teleport runs: the test writes its items.
"""

import base64
import json
import os
import shutil
import signal
import subprocess
import time
import uuid
from pathlib import Path

import sandbox
from sandbox import until

sandbox.REGIONS = ("us-east-1", "us-west-2")
import aws  # It reads the regions when it is imported.

CONFIG, STATE = Path("/etc/driftless/clone.yaml"), Path("/var/lib/driftless")
# The entries of /etc and /var/lib that the tests or the pages write.
REPLACED = {"driftless", "driftless-keys", "teleport", "teleport.yaml", "systemd", "passwd", "group", "hosts"}
# Stands in for /mnt, which may hold the checkout.
MOUNTS = Path("/run/mnt")
NOT_ROOT = ["unshare", "--map-user=1", "--map-group=1"]
PROGRAMS = Path(os.environ.get("DRIFTLESS_TEST_PG_BIN") or max(Path("/usr/lib/postgresql").glob("*/bin")))
SCHEMA = """
    create table kv (key bytea primary key, value bytea not null, expires timestamptz, revision uuid not null);
    alter table kv replica identity full;
    create table backend_version (version integer primary key, created timestamptz not null default now());
    insert into backend_version values (2)"""
VALUES = """\
clusterName: example.com
chartMode: aws
aws:
  region: us-east-1
  backendTable: teleport
  auditLogTable: events
  sessionRecordingBucket: sessions
"""


def mount(*words):
    subprocess.run(["mount", "--no-mtab", *words], check=True)


def isolate():
    sandbox.isolate()
    mount("-t", "tmpfs", "-o", "mode=755", "none", "/run")
    # Each becomes a folder of links to what it had, so that nothing is written to the real one.
    for folder in (Path("/etc"), Path("/var/lib")):
        real = Path("/run", folder.name)
        mount("--mkdir", "--rbind", folder, real)
        mount("-t", "tmpfs", "-o", "mode=755", "none", folder)
        for name in set(os.listdir(real)) - REPLACED:
            (folder / name).symlink_to(real / name)
    # Without root, the namespace has only one user.
    user = 0 if Path("/proc/self/uid_map").read_text().split()[2] == "1" else 999
    Path("/etc/passwd").write_text(f"root:x:0:0::/:\npostgres:x:1:1::/:\ndriftless:x:{user}:{user}::{STATE}:\n")
    Path("/etc/group").write_text(f"root:x:0:\ndriftless:x:{user}:\n")
    Path("/etc/hosts").write_text("127.0.0.1 localhost\n127.0.1.1 db-1\n127.0.1.2 db-2\n")
    # There, driftless must not take itself for root, because it could not become the owner of a folder.
    program = Path("/run/bin/driftless")
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {sandbox.shell(*([] if user else NOT_ROOT), sandbox.driftless())} "$@"\n')
    program.chmod(0o755)
    os.environ["PATH"] = "/run/bin:" + os.environ["PATH"]
    os.umask(0o022)


def resource(kind, name, **spec):
    return {"kind": kind, "version": "v2", "metadata": {"name": name}, "spec": spec}


class Machine(sandbox.Sandbox):
    """A subclass sets `sides`: the live backend, and then the replica."""

    def setUp(self):
        super().setUp()
        self.install()
        self.environment |= {"SSL_CERT_FILE": shutil.copy(self.ca, "/run"), "HOME": STATE}

    def install(self):
        """Leaves the machine as it is after the packages were installed."""
        assert os.getpid() == 1, "without isolate(), this would change the real machine"
        for folder in (CONFIG.parent, STATE, "/var/lib/teleport"):
            mount("--mkdir", "-t", "tmpfs", "-o", "mode=750", "none", folder)
            shutil.chown(folder, "root" if folder == CONFIG.parent else "driftless", "driftless")
        for folder in ("/etc/driftless-keys", "/etc/systemd"):
            mount("--mkdir", "-t", "tmpfs", "-o", "mode=755", "none", folder)
        Path("/etc/teleport.yaml").unlink(missing_ok=True)

    def certify(self, host):
        self.call(*f"""openssl req -x509 -nodes -newkey rsa:2048 -subj /CN={host} -keyout {host}.key -out {host}.crt
            -CA ca.crt -CAkey ca.key -addext subjectAltName=DNS:{host} -addext basicConstraints=CA:false""".split())

    def create_cluster(self):
        name, live = "example.com", self.sides[0]
        pair = {"cert": base64.b64encode(self.ca.read_bytes()).decode(), "key": base64.b64encode(b"planted-key").decode()}
        live.put("/cluster_configuration/name", resource("cluster_name", name, cluster_name=name, cluster_id="planted-id"))
        for kind in ("host", "user"):
            authority = resource("cert_authority", name, type=kind, cluster_name=name, active_keys={"tls": [pair]})
            live.put(f"/authorities/{kind}/{name}", authority)

    def stop_teleport(self, _):
        """The cluster makes a last change."""
        name = f"last-{self.started}"
        self.sides[0].put(f"/roles/{name}/params", resource("role", name))

    def start_teleport(self):
        """An auth server announces itself in the promoted backend."""
        self.sides.reverse()
        name, expires = f"auth-{self.started}", int(time.time()) + 600
        server = resource("auth_server", name, hostname=name)
        server["metadata"]["expires"] = time.strftime("%FT%TZ", time.gmtime(expires))
        self.sides[0].put(f"/authservers/{name}", server, expires)


class Database:
    def __init__(self, machine, host):
        self.sql = lambda text, name="teleport": machine.call("psql", "-XAt", "-h", host, "-c", text, name, "teleport")
        machine.certify(host)
        # PostgreSQL refuses to run as root.
        machine.call(*NOT_ROOT, PROGRAMS / "initdb", "--no-sync", "--encoding=UTF8", "--username=teleport", host)
        # Newer servers allow only the plugins that they list.
        machine.call("sed", "-i", "s/^#output_plugin_libraries.*/output_plugin_libraries = 'pgoutput, wal2json'/",
                     f"{host}/postgresql.conf")
        server = machine.start(*NOT_ROOT, PROGRAMS / "postgres", "-D", host, "-h", host, "-k", "", "--wal_level=logical",
                               "--ssl=on", f"--ssl_cert_file=../{host}.crt", f"--ssl_key_file=../{host}.key")
        machine.addCleanup(server.end, signal.SIGQUIT)
        until(f"{host} is ready", lambda: machine.start("pg_isready", "-h", host).succeeds(), server)
        self.sql("create database teleport", "postgres")

    def put(self, key, value):
        self.sql(f"insert into kv values ('{key}', '{json.dumps(value)}', null, gen_random_uuid())")

    def keys(self):
        return self.sql("select key from kv order by key")


class Postgresql(Machine):
    def setUp(self):
        super().setUp()
        self.sides = [Database(self, host) for host in ("db-1", "db-2")]
        self.sides[0].sql(SCHEMA)
        self.create_cluster()
        # The tutorial has one step for those who use SQLite.
        File(self, "backend").create()


class Shop(Machine):
    """Has an application's database, and an empty one on another server."""

    def setUp(self):
        super().setUp()
        self.sides = [Orders(self, host) for host in ("db-1", "db-2")]
        self.sides[0].sql("""set role app; create table orders (id integer primary key);
            insert into orders select generate_series(1, 100)""", "shop")


class Orders(Database):
    def __init__(self, machine, host):
        super().__init__(machine, host)
        self.sql("create role app login replication; grant set on parameter session_replication_role to app")
        self.sql("create database shop owner app")

    def keys(self):
        return self.sql("select id from orders order by id", "shop")


class File:
    def __init__(self, machine, name):
        self.machine, self.folder = machine, Path("/var/lib/teleport", name)
        self.sql = lambda text: machine.call("sqlite3", "-cmd", ".timeout 60000", self.folder / "sqlite.db", text)

    def create(self):
        self.folder.mkdir()
        self.sql("""
            create table kv (key TEXT PRIMARY KEY, modified INTEGER, expires DATETIME, value BLOB, revision TEXT);
            create table events (id INTEGER PRIMARY KEY, type TEXT, created INTEGER, kv_key TEXT, kv_modified INTEGER,
                kv_expires DATETIME, kv_value BLOB, kv_revision TEXT)""")
        self.machine.call("chown", "-R", "driftless:", self.folder)

    def put(self, key, value, expires="null"):
        row = f"'{key}', 1, datetime({expires}, 'unixepoch') || '+00:00', '{json.dumps(value)}', '{uuid.uuid4()}'"
        self.sql(f"""begin immediate; insert into kv values ({row});
            insert into events values (null, 1, strftime('%Y-%m-%d %H:%M:%f+00:00'), {row}); commit""")

    def keys(self):
        return self.sql("select key from kv where expires is null order by key")


class Sqlite(Machine):
    """Has a replica. The source is lost during the first failover, with two changes that the replica lacks."""

    def setUp(self):
        super().setUp()
        old, new = self.sides = [File(self, name) for name in ("backend", "replica")]
        old.create()
        self.create_cluster()
        old.put("/roles/access/params", resource("role", "access"))
        src, dst = ({"type": "sqlite", "path": str(side.folder)} for side in (old, new))
        CONFIG.write_text(json.dumps({"name": "state", "src": src, "dst": dst, "state_dir": str(STATE)}))
        self.call("driftless", "clone")
        old.put("/locks/late", resource("lock", "late", target={"user": "mallory"}))
        old.put("/roles/late/params", resource("role", "late"))
        self.lost = old.folder.rename(old.folder.with_name("lost"))

    def stop_teleport(self, command):
        if not self.lost.exists():
            super().stop_teleport(command)

    def start_teleport(self):
        if self.lost.exists():
            self.lost.rename(self.sides[0].folder)
        super().start_teleport()


class Standalone(Machine):
    """Has one Teleport server with the default storage, which only root may read."""

    def setUp(self):
        super().setUp()
        mount("--mkdir", "-t", "tmpfs", "-o", "mode=755", "none", MOUNTS)
        for name in ("backups", "standby"):
            (MOUNTS / name).mkdir()
        self.sides = [File(self, "backend"), File(self, MOUNTS / "standby/backend")]
        self.sides[0].create()
        self.create_cluster()

        Path("/etc/teleport.yaml").write_text("version: v3\nauth_service:\n  cluster_name: example.com\n")
        log, now = Path("/var/lib/teleport/log"), time.gmtime()
        (log / "records").mkdir(parents=True)
        (log / f"records/{uuid.uuid4()}.tar").write_text("recording")
        event = {"event": "user.login", "uid": str(uuid.uuid4()), "time": time.strftime("%FT%TZ", now), "ei": 0}
        (log / time.strftime("%F.00:00:00.log", now)).write_text(json.dumps(event) + "\n")
        self.call("chown", "-R", "root:", log.parent)

    def install(self):
        """A restore gives its files to the owner of `data_dir`, and Teleport runs as root here."""
        super().install()
        shutil.chown("/var/lib/teleport", "root", "root")

    def wipe(self):
        self.sides[0].sql("""begin immediate;
            insert into events (type, created, kv_key, kv_modified)
                select 2, strftime('%Y-%m-%d %H:%M:%f+00:00'), key, 1 from kv;
            delete from kv; commit""")


class Table:
    def __init__(self, region):
        self.client = region.client("dynamodb")

    def put(self, key, value, expires=None):
        item = {"HashKey": {"S": "teleport"}, "FullPath": {"S": f"teleport{key}"}, "Value": {"B": json.dumps(value)},
                "Revision": {"S": str(uuid.uuid4())}}
        self.client.put_item(TableName="teleport", Item=item | ({"Expires": {"N": str(expires)}} if expires else {}))

    def keys(self):
        items = self.client.scan(TableName="teleport", ConsistentRead=True)["Items"]
        return {item["FullPath"]["S"] for item in items if item["HashKey"]["S"] == "teleport" and "Expires" not in item}

    def create(self, name, types, **more):
        self.client.create_table(
            TableName=name, BillingMode="PAY_PER_REQUEST", KeySchema=key_schema(*types), **more,
            AttributeDefinitions=[{"AttributeName": key, "AttributeType": kind} for key, kind in types.items()])
        expiry = {"Enabled": True, "AttributeName": "Expires"}
        self.client.update_time_to_live(TableName=name, TimeToLiveSpecification=expiry)


def key_schema(*names):
    return [{"AttributeName": name, "KeyType": kind} for name, kind in zip(names, ("HASH", "RANGE"))]


class Aws(Machine):
    """Has the cluster of VALUES, in simulated regions."""

    def setUp(self):
        super().setUp()
        first, _ = regions = aws.start(self)
        live, _ = self.sides = [Table(region) for region in regions]
        live.create("teleport", {"HashKey": "S", "FullPath": "S"},
                    StreamSpecification={"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"})
        index = {"IndexName": "timesearchV2", "KeySchema": key_schema("CreatedAtDate", "CreatedAt"),
                 "Projection": {"ProjectionType": "ALL"}}
        live.create("events", {"SessionID": "S", "EventIndex": "N", "CreatedAtDate": "S", "CreatedAt": "N"},
                    GlobalSecondaryIndexes=[index])
        first.client("s3").create_bucket(Bucket="sessions")
        first.client("s3").put_object(Bucket="sessions", Key=f"{uuid.uuid4()}.tar", Body=b"recording")
        self.create_cluster()
