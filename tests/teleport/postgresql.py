"""Two auth servers on PostgreSQL fail over, fail back, and are restored. Neither they nor driftless are a superuser."""

import json
import re
import shutil
import signal
from pathlib import Path

from cluster import Machine, lock, start_node, tsh, user
from failover import Failover
from sandbox import driftless, figure, listens, until

PASSWORD = "planted-password"
# As docs/how-to/postgresql.md says.
ROLES = f"""
create role teleport login replication password '{PASSWORD}';
create role replica login replication createdb password '{PASSWORD}' in role teleport;
grant set on parameter session_replication_role, log_min_messages, log_min_error_statement, log_error_verbosity,
  log_parameter_max_length to replica"""


class Server:
    """A PostgreSQL server. It refuses root, so it has a user namespace in which it is someone else."""

    def __init__(self, sandbox, port, tls=None):
        """With `tls`, the paths of a certificate and of its key, the server refuses connections that are not encrypted."""
        self.sandbox, self.port = sandbox, port
        self.programs = max(Path("/usr/lib/postgresql").glob("*/lib/wal2json.so")).parents[1] / "bin"
        sandbox.call(*self.command("initdb"), "--no-sync", "--username=postgres", "--auth-host=scram-sha-256")
        if tls:
            folder = sandbox.folder / f"postgresql-{port}"
            (folder / "postgresql.auto.conf").write_text(f"ssl = on\nssl_cert_file = '{tls[0]}'\nssl_key_file = '{tls[1]}'\n")
            rules = folder / "pg_hba.conf"
            rules.write_text(re.sub(r"^host ", "hostssl ", rules.read_text(), flags=re.MULTILINE))
        self.start()
        self.run(ROLES)
        if self.run("select 1 from pg_settings where name = 'output_plugin_libraries'"):
            self.run("alter system set output_plugin_libraries = pgoutput, wal2json")
            self.run("select pg_reload_conf()")

    def command(self, name):
        return ["unshare", "--map-user=65534", "--map-group=65534", self.programs / name, "-D", f"postgresql-{self.port}"]

    def start(self):
        self.process = self.sandbox.start(*self.command("postgres"), "-F", "-k", "@socket", "-p", str(self.port),
                                          "--wal_level=logical", "--max_slot_wal_keep_size=40GB", name="postgres")
        self.sandbox.addCleanup(self.crash)
        until("PostgreSQL answers", lambda: self.psql("select").succeeds(), self.process)

    def crash(self):
        self.process.end(signal.SIGQUIT)

    def psql(self, sql):
        return self.sandbox.start("psql", "-XAt", "-h", "@socket", "-p", str(self.port), "-U", "postgres", "-c", sql)

    def run(self, sql):
        return self.psql(sql).output().strip()

    def create(self, database):
        """Returns the URI with which Teleport uses the new database."""
        self.run(f"create database {database} owner teleport template template0 encoding UTF8 locale 'C'")
        return self.uri(database)

    def uri(self, database, query="sslmode=disable", host="127.0.0.1"):
        return f"postgresql://teleport:{PASSWORD}@{host}:{self.port}/{database}?{query}"


def as_driftless(text):
    return text.replace("//teleport:", "//replica:")


class PostgreSql(Failover):
    def build(self):
        self.first, self.second = Server(self, 5432), Server(self, 5433)
        for folder in ("tapes", "copies"):
            (self.folder / folder).mkdir()
        storage = {"type": "postgresql", "conn_string": self.first.create("state"),
                   "audit_events_uri": [self.first.create("audit")], "audit_sessions_uri": f"file://{self.folder}/tapes"}
        self.backup = f"file://{self.folder}/bucket"
        self.destination = ["--to", self.second.create("state"), "--to-audit", self.second.create("audit"),
                            "--to-recordings", f"file://{self.folder}/copies", "--backup-to", self.backup]
        self.build_on(f"  storage: {json.dumps(storage)}", own_disk=True)
        self.locked = []
        self.assert_locks_hold(self.home)

    def configure(self):
        self.write("clone.yaml", as_driftless(self.config))

    def assert_locks_hold(self, machine):
        """Starts a second auth server beside `machine`, and locks a user there. Only its change feed tells the first."""
        name = f"mallory-{len(self.locked)}"
        config = machine.config.read_text().replace(":3025", ":3026").replace("proxy_service:", "proxy_service:\n  enabled: false")
        config = re.sub(r"data_dir: .*", f"data_dir: {self.folder}/second-{name}", config)
        self.other = Machine(self, f"{machine.name}-2", self.write("second.yaml", config))
        self.other.start()
        until("the second auth server answers", lambda: listens(3026) and self.other.shell("tctl status").succeeds(), self.other.process)

        machine.create(user(name, "ssh"))
        machine.sign(name)
        until(f"{name} gets a shell", lambda: tsh(self, name, "ssh", "root@node", "true").succeeds(), self.node)
        self.other.create(lock(name))
        self.locked.append(name)
        for name in self.locked:
            def is_refused():
                client = tsh(self, name, "ssh", "root@node", "true")
                # Newer versions of `tsh` do not give the reason.
                return not client.succeeds() and re.search("lock targeting|access denied", str(client))

            until(f"{name} is refused", is_refused, machine.process)
            for server in (machine, self.other):
                self.assertRaisesRegex(AssertionError, "lock targeting", server.sign, name)

    def lose_region(self):
        self.home.process.end()
        self.other.process.end()
        self.first.crash()

    def restore_region(self):
        self.first.start()

    def work_on_standby(self):
        super().work_on_standby()
        self.assert_locks_hold(self.standby)
        self.other.stop()

    def work_at_home(self):
        super().work_at_home()
        self.assert_locks_hold(self.home)

    def test_the_cluster_fails_over_and_back(self):
        super().test_the_cluster_fails_over_and_back()
        self.write("identity", re.search(r"AGE-SECRET-KEY-\w+", self.said_by_init)[0])
        archive = ["--from", self.backup, "--identity", "identity"]
        until("the backup has the last lock",
              lambda: self.start(driftless(), "show", *archive, f"lock/{self.locked[-1]}").succeeds(), *self.runs)

        self.runs[0].end()
        self.lose_region()
        self.second.crash()
        for folder in ("postgresql-5432", "postgresql-5433", "driftless-state"):
            shutil.rmtree(self.folder / folder)

        server = Server(self, 5432)
        self.call(driftless(), "restore", *archive, "--to", as_driftless(server.create("state")),
                  "--to-audit", as_driftless(server.create("audit")))
        self.home.start()
        self.home.wait()
        self.node.end()
        self.node = start_node(self)
        self.assert_locks_hold(self.home)
        self.assertIn(self.sessions[0], self.home.tctl("recordings", "ls"))
        figure("teleport postgresql: after failover, failback and restore, two auth servers refuse each locked user")
