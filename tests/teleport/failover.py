"""A cluster loses its region, fails over and fails back. The operator edits no file, and every command is counted."""

import json
import os
import re
import signal
import threading
import time
import urllib.request

import aws
import cluster
from cluster import Machine, lock, role, tsh, user
from sandbox import CLUSTER, REGIONS, ROOT, Sandbox, driftless, figure, fixture, given, listens, shell, sqlite_transaction, until

MAX_COMMANDS = 3
# Seconds in which no auth server serves, from the operator's decision on.
MAX_DOWNTIME = 20
# Seconds for a whole failback, with its copy. The standby serves during the copy, so this is a goal and no promise.
FAILBACK_GOAL = 20
RETENTION_HOURS = 61320
STORAGE = f"""\
  storage:
    type: dynamodb
    region: {REGIONS[0]}
    table_name: teleport
    audit_events_uri: ["dynamodb://events", "stdout://"]
    audit_sessions_uri: s3://sessions/records
    retention_period: {RETENTION_HOURS}h
    continuous_backups: true
    auto_scaling: true
    read_min_capacity: 20
    read_max_capacity: 200
    read_target_value: 50.0
    write_min_capacity: 30
    write_max_capacity: 300
    write_target_value: 60.0"""
BROKER = """\
controller.quorum.voters=1@127.0.0.1:9093
listeners=PLAINTEXT://127.0.0.1:9092,CONTROLLER://127.0.0.1:9093
log.dirs=kafka
"""

# Findings of `check` that are true here: a new table has its minimum capacity, the capture runs elsewhere,
# and its topic has no key.
EXPECTED = r"note |info |warning .* write units|warning capture: another process runs|warning .* is not encrypted"

# The pipe stands in for `ssh home systemctl start teleport`.
ON_PROMOTE = """if grep -q '"live": *"src"'; then echo > start-home; fi"""


class Operator:
    """Counts commands and seconds from a decision on."""

    def __init__(self):
        self.decided = time.monotonic()
        self.commands, self.seconds = [], {}

    def does(self, name, action, *arguments):
        self.commands.append(name)
        return action(*arguments)

    def sees(self, what):
        self.seconds[what] = time.monotonic() - self.decided

    def __str__(self):
        times = ", ".join(f"{what} after {seconds:.1f} s" for what, seconds in self.seconds.items())
        return f"{len(self.commands)} commands ({', '.join(self.commands)}); {times}"


class Failover(Sandbox):
    """The course of every proof. A subclass says where the cluster keeps its data, and how that is lost."""

    which_state = "--source-lost"

    def test_the_cluster_fails_over_and_back(self):
        self.sessions = []
        self.build()
        self.protect()
        self.rehearse()
        self.lose_region()
        self.fail_over()
        self.work_on_standby()
        self.restore_region()
        self.fail_back()
        self.work_at_home()
        self.protect_again(Operator())

    def driftless(self, command, *words):
        return self.start(driftless(), command, "-c", "clone.yaml", "--json", *words, name=command)

    def service(self, *words, **variables):
        """Starts `run`, and restarts it by the rules of packaging/driftless.service."""
        run = shell(driftless(), "run", "-c", "clone.yaml", *words)
        return self.start("sh", "-c", f"until {run}; do [ $? = 2 ] && exit 2; sleep 5; done", name="run", **variables)

    def build_on(self, storage, own_disk):
        self.home = Machine(self, "home", cluster.configure(self, storage), own_disk)
        self.standby = Machine(self, "standby", self.folder / "clone-standby.yaml", own_disk)
        self.home.start()
        self.home.wait()
        self.node = cluster.start_node(self)
        everything = [{"resources": ["*"], "verbs": ["*"]}]
        self.home.create(role("ssh", logins=["root"], node_labels={"*": "*"}), role("operator", rules=everything),
                         user("alice", "ssh"), user("ed", "editor"), user("olga", "operator"))
        for name in ("alice", "ed", "olga"):
            self.home.sign(name)
        self.ssh()
        self.before = self.settings(self.home)
        self.assertEqual(self.before["cluster_auth_preference"]["second_factor"], "webauthn")
        self.assertIn(cluster.TOKEN, self.before["tokens"])

    def settings(self, machine):
        kinds = ("cluster_auth_preference", "cluster_networking_config", "session_recording_config")
        return {kind: machine.get(kind)[0]["spec"] for kind in kinds} | {"tokens": machine.names("tokens")}

    def ssh(self):
        """Opens a recorded session with the certificate from before the disaster."""
        def session():
            client = tsh(self, "alice", "ssh", "-t", "root@node", "echo session $SSH_SESSION_ID")
            name = client.succeeds() and client.output().split()[-1]
            # Until the node has reconnected to an auth server, it opens sessions without recording them.
            return f"disabling it for this session. session_id:{name}" not in self.node.err.read_text() and name

        self.sessions.append(until("the old certificate opens an SSH session", session, self.node))

    def play_all(self):
        for session in self.sessions:
            def plays():
                player = tsh(self, "olga", "play", "--format=json", session)
                return player.succeeds() and "session.end" in player.output()

            until(f"the recording {session} plays", plays)

    def protect(self):
        self.said_by_init = self.call(driftless(), "init", "--teleport-config", self.home.config, *self.destination, "-o", "clone.yaml")
        os.mkfifo(self.folder / "start-home")
        self.config = (self.folder / "clone.yaml").read_text() + f"\non_promote: {json.dumps(ON_PROMOTE)}\n"
        self.play_all()
        self.configure()
        self.replicate()
        self.wait_for_replica()

    def configure(self):
        self.write("clone.yaml", self.config)

    def replicate(self):
        self.runs = [self.service()]

    def wait_for_replica(self):
        since = time.monotonic()

        def has_caught_up():
            waited, status = time.monotonic() - since, self.driftless("status")
            # The lag of appliers includes that of their capture.
            return status.succeeds() and all(
                of["consistent"] and of["lag_seconds"] is not None and of["lag_seconds"] < waited
                for of in json.loads(status.output())["pipelines"] if of["name"] != "capture")

        until("the replica has caught up", has_caught_up, *self.runs)
        until("the replica is equal", lambda: self.driftless("verify").succeeds(), *self.runs)

    def findings(self):
        check = self.driftless("check")
        check.succeeds()
        self.assertTrue(check.events("checked"), check)
        found = ["{severity} {name}: {what}".format(**finding) for finding in check.events("finding")]
        return [finding for finding in found if not re.match(EXPECTED, finding)]

    def drill(self):
        return self.driftless("drill", "--teleport", given("TELEPORT"))

    def rehearse(self):
        with self.subTest("check finds nothing wrong"):
            self.assertEqual(self.findings(), [])
        with self.subTest("the drill passes"):
            self.drill().output()
        self.assertFalse(self.driftless("gate").succeeds())

    def promote(self, operator, flag):
        promote = operator.does("promote", self.driftless, "promote", "--wait", "--operator-role=operator", flag)
        self.steps = until("promote prints its steps", lambda: promote.events("steps"), promote)[0]["steps"]
        operator.sees("promoted")
        return promote

    def printed(self, text):
        """Returns the commands with this text that the last `promote` has printed."""
        commands = [command for step in self.steps for command in step["commands"] if text in command]
        self.assertTrue(commands, f"no step has `{text}`: {self.steps}")
        return commands

    def fail_over(self):
        operator = Operator()
        promote = self.promote(operator, self.which_state)
        operator.does("start Teleport", self.standby.start, shell(driftless(), "gate", "--wait", "-c", "clone.yaml"))
        self.arrive("failover", operator, promote, self.standby)
        self.assertLessEqual(operator.seconds["serving"], MAX_DOWNTIME)

    def fail_back(self):
        # Teleport completes a recording some seconds after its session, and only if it is not stopped before.
        self.play_all()
        self.home.start(after="cat start-home")
        operator = Operator()
        self.failback = operator.does("failback", self.driftless, "failback")
        self.failback.output()
        operator.sees("in sync")
        operator.does("stop Teleport", self.standby.stop)
        promote = self.promote(operator, "--servers-stopped")
        self.arrive("failback (on_promote starts Teleport)", operator, promote, self.home)
        downtime = operator.seconds["serving"] - operator.seconds["in sync"]
        whole = operator.seconds["serving"]
        goal = f"goal {FAILBACK_GOAL} s{'' if whole <= FAILBACK_GOAL else ', missed'}"
        figure(f"teleport {type(self).__name__.lower()} failback: down for {downtime:.1f} s, of {whole:.1f} s ({goal})")
        self.assertLessEqual(downtime, MAX_DOWNTIME)
        self.assertEqual(promote.events("receipt")[0]["source"], "healthy")

    def arrive(self, way, operator, promote, machine):
        machine.wait()
        operator.sees("serving")
        with self.subTest("promote confirms the cluster", way=way):
            promote.output()
            operator.sees("confirmed")
            [confirmed] = promote.events("confirmed")
            self.assertIn(machine.name, confirmed["server"])
            self.assertIn(CLUSTER, confirmed["proxy"])
            self.assertIsNone(confirmed.get("proxy_error"))
            self.assertIn(machine.name, confirmed["proxy_server"])
        self.settle(operator, machine)
        self.ssh()
        operator.sees("a recorded SSH session with the old certificate")
        figure(f"teleport {type(self).__name__.lower()} {way}: {operator}")
        with self.subTest("the limits hold", way=way):
            self.assertLessEqual(len(operator.commands), MAX_COMMANDS)
        self.assertEqual(self.settings(machine), self.before)
        self.play_all()

    def settle(self, operator, machine):
        """Takes the steps that the new auth server needs after its start. Usually there are none."""

    def work_on_standby(self):
        self.standby.create(role("made-on-standby"))

    def work_at_home(self):
        self.assertIn("made-on-standby", self.home.names("roles"))

    def protect_again(self, operator):
        operator.does("failback", self.driftless, "failback").output()
        self.assertFalse(self.driftless("gate").succeeds())
        self.home.create(role(f"made-at-home-{len(self.sessions)}"))
        self.wait_for_replica()
        operator.sees("verified")
        figure(f"teleport {type(self).__name__.lower()} replicating again: {operator}")


class OnDisk(Failover):
    def build(self):
        self.destination = ["--standby", self.folder / "replica"]
        self.build_on("", own_disk=False)

    def lose_region(self):
        self.home.process.end()
        (self.folder / "data").rename(self.folder / "lost")

    def restore_region(self):
        (self.folder / "lost").rename(self.folder / "data")


class Sqlite(OnDisk):
    def may_write(self, name):
        file = self.write("change.yaml", json.dumps(role(f"made-by-{name}")))
        tctl = [cluster.program("tctl"), "-i", f"{name}.pem", "--auth-server=127.0.0.1:3025"]
        return self.start(*tctl, "create", "-f", file).succeeds()

    def work_on_standby(self):
        super().work_on_standby()
        with self.subTest("the change freeze holds, and can be lifted"):
            self.standby.create(lock("mallory"))
            self.assertTrue(self.may_write("ed"))
            self.standby.shell("\n".join(self.printed("tctl lock"))).output()
            until("the editor is locked out", lambda: not self.may_write("ed"))
            self.assertTrue(self.may_write("olga"))
            self.ssh()
            self.standby.shell("\n".join(self.printed("tctl rm"))).output()
            until("the editor may write again", lambda: self.may_write("ed"))
            self.assertEqual(self.standby.names("locks"), ["mallory"])


class OldProxy(OnDisk):
    """The first region lives on, and the cluster's name still leads to it."""

    def test_the_cluster_fails_over_and_back(self):
        self.sessions = []
        self.build()
        self.protect()
        self.standby.config.write_text(
            self.standby.config.read_text().replace(":3025", ":3026").replace("127.0.0.1:443", "127.0.0.1:444"))
        promote = self.promote(Operator(), "--source-lost")
        self.standby.start()
        promote.output()
        self.assertIn("does not use the promoted backend", str(promote.events("confirmed")[0]["proxy_error"]))


class ToEtcd(OnDisk):
    """The standby's file is taken as `init` writes it, for an etcd without TLS."""

    def build(self):
        self.serve(2379, "etcd", "--data-dir", "etcd")
        self.destination = ["--standby", self.folder / "replica", "--to", "etcd://127.0.0.1:2379/teleport?insecure=true"]
        self.build_on("", own_disk=False)

    def findings(self):
        return [finding for finding in super().findings() if "`insecure` is set" not in finding]


class Rotation(OnDisk):
    def rehearse(self):
        self.home.rotate("init")
        self.home.rotate("update_clients")
        self.wait_for_replica()
        with self.subTest("check and the drill name the rotation"):
            self.assertIn("update_clients", str(self.findings()))
            drill = self.drill()
            # The second start fails with Teleport 14, and works with 18.
            major = int(re.search(r"v(\d+)", self.call(given("TELEPORT"), "version"))[1])
            self.assertEqual(drill.succeeds(), major >= 18, drill)
            self.assertIn("update_clients", drill.out.read_text())

    def settle(self, operator, machine):
        if machine is self.standby:
            now, self.later = self.printed("tctl auth rotate")
            self.assertIn("rollback", now, "a server without `proc` can follow no other phase")
            operator.does("tctl auth rotate", machine.shell, now).output()
        machine.wait_for_phase("rollback")

    def work_on_standby(self):
        self.standby.restart()
        self.ssh()
        super().work_on_standby()

    def work_at_home(self):
        self.home.shell(self.later).output()
        self.home.wait_for_phase("standby")
        self.home.restart()
        self.ssh()
        super().work_at_home()


class Brake(OnDisk):
    """Joins, rotations and expiry do not trip the brake. A script that removes the users does."""

    def rehearse(self):
        phases = ("init", "update_clients", "update_servers", "standby")
        for phase in phases:
            self.home.rotate(phase)
        self.wait_for_replica()
        for is_stopped in (False, True):
            if is_stopped:
                self.runs[0].end()
            for phase in phases:
                self.home.tctl("auth", "rotate", "--manual", "--type=user", f"--phase={phase}")
        with sqlite_transaction(self.folder / "data/backend/sqlite.db") as backend:
            backend.execute("delete from events")
        self.replicate()
        self.wait_for_replica()
        self.assertIn("starting a resync", self.runs[0].err.read_text())
        self.home.restart()
        for name in ("alice", "olga"):
            self.home.sign(name)
        expires = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 40))
        self.home.create({"kind": "node", "version": "v2", "metadata": {"name": "short-0", "expires": expires},
                          "spec": {"addr": "127.0.0.1:1", "hostname": "short-0"}})
        # `tctl` would take minutes for the others. The auth server itself removes them all.
        with sqlite_transaction(self.folder / "data/backend/sqlite.db") as backend:
            backend.executemany("insert into kv (key, modified, expires, value) "
                                "select key || ?, modified, expires, value "
                                "from kv where key = '/nodes/default/short-0'", ([n] for n in range(9_999)))
            backend.execute("insert into events (type, created, kv_key, kv_modified, kv_expires, kv_value) "
                            "select 1, (select max(created) from events), key, modified, expires, value "
                            "from kv where key like '/nodes/default/short-0_%'")
        for count in (10_000, 0):
            until(f"{count} nodes are there", lambda: self.in_replica("/nodes/default/short-%") == count, *self.runs)
        self.home.create(*(user(f"user-{n}", "ssh") for n in range(12)))
        self.wait_for_replica()

    def in_replica(self, pattern):
        [file] = (self.folder / "replica").rglob("sqlite.db")
        with sqlite_transaction(file) as replica:
            return replica.execute("select count(*) from kv where key like ?", [pattern]).fetchone()[0]

    def lose_region(self):
        self.home.tctl("users", "rm", "alice")
        self.home.create(lock("mallory"))
        self.home.tctl("users", "rm", ",".join(f"user-{n}" for n in range(12)))
        advice = until("the brake holds", lambda: re.search(r"promote (--source-lost)", self.driftless("status").output()))
        self.which_state = advice[1]
        super().lose_region()

    def work_on_standby(self):
        self.assertCountEqual(self.standby.names("users"), ["alice", "ed", "olga", *(f"user-{n}" for n in range(12))])
        self.assertEqual(self.standby.names("locks"), ["mallory"])
        super().work_on_standby()


class DynamoDb(Failover):
    def build(self):
        self.first, self.second = aws.start(self)
        self.first.create_bucket("sessions")
        self.second.create_bucket(f"sessions-{self.second.name}")
        self.destination = ["--standby", self.second.name, "--enable-streams"]
        self.build_on(STORAGE, own_disk=True)

    def lose_region(self):
        # The reader of the source is paused, so that the last two changes never leave the region.
        os.killpg(self.runs[0].pid, signal.SIGSTOP)
        self.home.create(role("lost-role"), lock("lost-lock"))
        self.home.process.end()
        self.first.lost = True
        os.killpg(self.runs[0].pid, signal.SIGCONT)
        self.scaling, self.first.scaling = self.first.scaling, []
        self.assertIn(300, [call.get("MaxCapacity") for call in self.scaling])

    def restore_region(self):
        self.first.lost = False

    def assert_tables_as_before(self, region):
        # The standby's tables are billed on demand.
        self.assertCountEqual(region.scaling, self.scaling if region is self.first else [])
        dynamodb = region.client("dynamodb")
        for table in ("teleport", "events"):
            backups = dynamodb.describe_continuous_backups(TableName=table)["ContinuousBackupsDescription"]
            self.assertEqual(backups["PointInTimeRecoveryDescription"]["PointInTimeRecoveryStatus"], "ENABLED")
        events = dynamodb.scan(TableName="events")["Items"]
        self.assertLessEqual(set(self.sessions), {event["SessionID"]["S"] for event in events})
        hours = {round((int(event["Expires"]["N"]) - time.time()) / 3600) for event in events}
        self.assertEqual(hours, {RETENTION_HOURS})

    def work_on_standby(self):
        super().work_on_standby()
        self.assert_tables_as_before(self.second)

    def work_at_home(self):
        self.assert_tables_as_before(self.first)
        with self.subTest("what only the old region had comes back"):
            self.assertEqual(self.home.names("locks"), [])
            self.assertNotIn("lost-role", self.home.names("roles"))
            self.home.tctl("create", self.failback.events("failback")[0]["file"])
            until("the lock is back", lambda: self.home.names("locks") == ["lost-lock"])
            until("the role is back", lambda: "lost-role" in self.home.names("roles"))
        super().work_at_home()


class TwoPods(DynamoDb):
    """Two processes with three pipelines each follow the cluster there and back twice. Nothing restarts them."""

    PORTS = {"first": 9464, "second": 9465}

    def test_the_cluster_fails_over_and_back(self):
        super().test_the_cluster_fails_over_and_back()

        # The second time both regions answer, and the operator is in the other pod.
        self.environment["POD"] = next(pod for pod in self.PORTS if pod != self.environment["POD"])
        self.play_all()
        self.home.stop()
        self.which_state = "--servers-stopped"
        self.fail_over()
        self.standby.create(role("made-the-second-time"))
        self.fail_back()
        self.assertIn("made-the-second-time", self.home.names("roles"))
        self.protect_again(Operator())

        self.assertEqual([run.poll() for run in self.runs], [None, None])
        self.assertEqual(self.unanswered, [])
        figure(f"teleport twopods: 4 promotions, no restart, all {self.answers} requests for the page answered")

    def configure(self):
        self.write("clone.yaml", self.config.replace("driftless-state", "state-${POD}") + 'listen: "127.0.0.1:${PORT}"\n')
        self.environment |= {"POD": "first", "PORT": "1"}

    def page(self, pod, path=""):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{self.PORTS[pod]}/{path}", timeout=30) as answer:
            return answer.read()

    def replicate(self):
        self.runs = [self.start(driftless(), "run", "-c", "clone.yaml", name=pod, POD=pod, PORT=str(port))
                     for pod, port in self.PORTS.items()]
        until("both pages are up", lambda: all(map(listens, self.PORTS.values())), *self.runs)
        self.answers, self.unanswered, ended = 0, [], threading.Event()
        self.addCleanup(ended.set)

        def watch():
            while not ended.wait(0.5):
                for pod in self.PORTS:
                    try:
                        self.answers += b"Could I recover" in self.page(pod)
                    except OSError as error:
                        self.unanswered.append(f"{pod}: {error}")

        threading.Thread(target=watch, daemon=True).start()

    def wait_for_replica(self):
        def owner():
            states = {pod: {of["state"] for of in json.loads(self.page(pod, "status.json"))["pipelines"]}
                      for pod in self.PORTS}
            owners = [pod for pod in states if states[pod] == {"following"}]
            return {"passive"} in states.values() and owners

        [self.environment["POD"]] = until("one pod has all pipelines", owner, *self.runs)
        super().wait_for_replica()

    def lose_region(self):
        # Without a pause of the reader, the page must answer all the time.
        self.wait_for_replica()
        self.home.process.end()
        self.first.lost = True

    work_on_standby = Failover.work_on_standby
    work_at_home = Failover.work_at_home


class Kafka(DynamoDb):
    """The state goes through a topic. The broker and the capture are lost with the first region."""

    def capture(self):
        return self.service("-p", "capture", STATE="capture")

    def start_broker(self):
        self.broker = self.serve(9092, *self.java, "kafka.Kafka", "kafka.properties")

    def configure(self):
        self.write("kafka.properties", BROKER + (ROOT / "crates/testkit/fixtures/kafka/server.properties").read_text())
        self.java = ["java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", fixture("kafka-*") / "*"]
        self.call(*self.java, "kafka.tools.StorageTool", "format", "--cluster-id=ZHJpZnRsZXNzLXRlc3RzIQ",
                  "--config=kafka.properties")

        key = "${file:%s}" % self.write("topic.key", os.urandom(32).hex())
        topic = f"{{ type: kafka, brokers: ['127.0.0.1:9092'], topic: teleport, partitions: 3, key: '{key}' }}"
        config = self.config.replace("name: state", "name: capture").replace("driftless-state", "state-${STATE}")
        config = config.replace("    dst:\n", f"    dst: {topic}\n  - name: apply\n    src: {topic}\n    dst:\n", 1)
        self.write("clone.yaml", config + "listen: false\n")
        self.environment["STATE"] = "operator"
        self.start_broker()

    def replicate(self):
        self.runs = [self.capture(), self.service("-p", "audit", "-p", "recordings")]
        self.runs += [self.service("-p", "apply", STATE=f"applier-{number}") for number in range(3)]

    def lose_region(self):
        for applier in self.runs[-3:]:
            until("each applier has a partition", lambda: "claimed the pipeline" in applier.err.read_text(), applier)
        self.broker.send_signal(signal.SIGSTOP)
        super().lose_region()
        self.runs[0].end()

    def restore_region(self):
        self.broker.end()
        super().restore_region()
        self.start_broker()
        self.runs[0] = self.capture()

    def protect_again(self, operator):
        if self.runs[0].poll() is not None:
            self.runs[0] = operator.does("start the capture", self.capture)
        until("the topic has caught up", lambda: self.driftless("verify", "-p", "capture").succeeds(), self.runs[0])
        super().protect_again(operator)
