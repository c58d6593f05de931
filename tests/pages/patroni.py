"""The settings of docs/how-to/postgresql-ha.md, in a real Patroni cluster of two members."""

import json
import re
import textwrap

from machine import CONFIG, NOT_ROOT, PROGRAMS, SCHEMA, STATE, Database, File, Machine, resource
from sandbox import ROOT, fixture, until

PAGE = (ROOT / "docs/how-to/postgresql-ha.md").read_text()
SOURCE, IGNORED_SLOT, PERMANENT_SLOT = map(textwrap.dedent, re.findall(r"(?s)```yaml\n(.*?) *```", PAGE))
# Patroni detaches the server, so another process must wait for its end.
CONTAINER = ["unshare", "--pid", "--ipc", "--mount-proc", "--kill-child", "bash", "-c", '"$@" & wait', "init"]


class Member(Database):
    def __init__(self, machine, host):
        self.host = host
        self.sql = lambda text, name="teleport": machine.call("psql", "-XAt", "-h", host, "-c", text, name, "teleport").strip()
        machine.certify(host)
        parameters = {"unix_socket_directories": "", "fsync": "off", "log_line_prefix": "[%a] ", "ssl": "on",
                      "ssl_cert_file": f"../{host}.crt", "ssl_key_file": f"../{host}.key", "dynamic_shared_memory_type": "sysv"}
        config = {
            "scope": "teleport",
            "name": host,
            "etcd3": {"host": "127.0.0.1:2379"},
            "restapi": {"listen": f"{host}:8008", "connect_address": f"{host}:8008"},
            "bootstrap": {"dcs": {"loop_wait": 1, "postgresql": {"parameters": {"wal_level": "logical"}}},
                          "initdb": ["no-sync", {"encoding": "UTF8"}]},
            "postgresql": {
                "listen": f"{host}:5432",
                "connect_address": f"{host}:5432",
                "data_dir": str(machine.folder / host),
                "bin_dir": str(PROGRAMS),
                "pgpass": str(machine.folder / f"{host}.pgpass"),
                "authentication": {"superuser": {"username": "teleport"}, "replication": {"username": "standby"}},
                "pg_hba": ["host all all all trust", "host replication all all trust"],
                "basebackup": [{"checkpoint": "fast"}],
                "parameters": parameters,
            },
        }
        self.config = machine.write(f"{host}.yaml", json.dumps(config))
        self.process = machine.start(*CONTAINER, *NOT_ROOT, fixture("patroni/bin/patroni"), self.config, name=host,
                                     HOME=machine.folder)

    def slots(self):
        return self.sql("select slot_name from pg_replication_slots where slot_type = 'logical'")


class Patroni(Machine):
    def setUp(self):
        super().setUp()
        self.serve(2379, "etcd", "--unsafe-no-fsync")
        self.sides = []
        for host in ("db-1", "db-2"):
            self.sides.append(Member(self, host))
            self.await_members()
        self.sides[0].sql("create database teleport", "postgres")
        self.sides[0].sql(SCHEMA)
        self.create_cluster()
        self.configure(IGNORED_SLOT)

        self.replica = File(self, "replica")
        CONFIG.write_text(f"name: state\nstate_dir: {STATE}\n{SOURCE}dst: {{ type: sqlite, path: {self.replica.folder} }}\n")
        # Patroni's loop is ten times as fast as usual too.
        self.running = self.start("driftless", "run", DRIFTLESS_TIMING="fresh_login=3s")
        self.replicate()

    def patronictl(self, *words):
        return self.call(fixture("patroni/bin/patronictl"), "-c", self.sides[0].config, *words)

    def configure(self, text):
        self.patronictl("edit-config", "--force", "--quiet", "--apply", self.write("change.yaml", text))

    def await_members(self):
        def states():
            return {one["Member"]: (one["Role"], one["State"]) for one in json.loads(self.patronictl("list", "-f", "json"))}

        wanted = dict(zip((side.host for side in self.sides), [("Leader", "running"), ("Replica", "streaming")]))
        until("the members have their roles", lambda: states() == wanted, *(side.process for side in self.sides))

    def status(self):
        status = self.start("driftless", "status", "--json")
        return json.loads(status.output())["pipelines"][0] if status.succeeds() else {}

    def replicate(self):
        name = f"role-{self.started}"
        self.sides[0].put(f"/roles/{name}/params", resource("role", name))
        until(f"{name} arrives", lambda: self.status().get("consistent") and name in self.replica.keys(), self.running)

    def switch_over(self):
        self.patronictl("switchover", "--force", "--candidate", self.sides[1].host)
        self.sides.reverse()
        self.await_members()
        self.replicate()

    def tearDown(self):
        for side in self.sides:
            self.assertEqual(re.findall(r"\[driftless.*] ERROR.*", side.process.err.read_text()), [])

    def test_a_demoted_primary_keeps_no_slot(self):
        for _ in range(2):
            self.switch_over()
            until("the old slot is gone", lambda: not self.sides[1].slots(), self.running)

    def test_a_permanent_slot_goes_on_without_a_gap(self):
        self.configure(f"ignore_slots: null\n{PERMANENT_SLOT}")

        def is_copied():
            self.replicate()
            return "is safe to be used after a failover" in self.sides[1].process.err.read_text()

        until("the standby has the slot", is_copied, self.sides[1].process)
        self.await_members()
        for _ in range(2):
            self.switch_over()
        self.assertNotIn("gap", self.running.err.read_text())
        self.assertEqual([side.slots() for side in self.sides], ["driftless_state"] * 2)
