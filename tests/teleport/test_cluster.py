"""One command fills a running test cluster from production's history, and Teleport understands the pseudonyms."""

import base64
import hmac
import json
import re
import signal
from datetime import datetime, timezone

import cluster
from cluster import Machine, role, user
from sandbox import Sandbox, driftless, until

ALICE, BOB, CAROL = "planted-alice", "planted-bob@corp.example", "planted-carol"


class TestCluster(Sandbox):
    def driftless(self, *words):
        return self.start(driftless(), *words, "-c", "clone.yaml", "--json", name=words[0])

    def aim(self, destination, **rules):
        def side(name):
            return {"type": "sqlite", "path": str(self.folder / name / "backend")}

        config = {"name": "cluster", "state_dir": str(self.folder / "state"), "listen": False}
        self.write("clone.yaml", json.dumps(config | {"src": side("home"), "dst": side(destination)} | rules))

    def pseudonym(self, name):
        key = (self.folder / "key").read_bytes().strip()
        digits = lambda word: base64.b32encode(hmac.digest(key, word[0].encode(), "sha256")).decode().lower()
        return re.sub("[a-z0-9]+", lambda word: "x" + digits(word)[:9], name)

    def record(self, home):
        """Lets production work, and returns when the period began."""
        rule = {"resources": ["role"], "verbs": ["read"], "where": f'equals(user.metadata.name, "{ALICE}")'}
        home.create(role("dev", logins=[ALICE, "{{internal.logins}}"], rules=[rule],
                         request={"claims_to_roles": [{"claim": "logins", "value": f"^({ALICE}|{CAROL})$", "roles": ["access"]}]},
                         impersonate={"users": [BOB], "roles": ["access"]}), user(CAROL, "dev"))
        home.tctl("users", "add", ALICE, "--roles=dev", f"--logins={ALICE},root", "--db-names=orders")
        self.aim("replica")
        run = self.driftless("run")

        def has_snapshot():
            listing = self.driftless("journal", "ls")
            return listing.succeeds() and json.loads(listing.output())["snapshots"]

        until("the journal has a snapshot", has_snapshot, run)
        since = datetime.now(timezone.utc).isoformat()
        home.create(user(BOB, "dev"))
        home.tctl("users", "rm", CAROL)
        home.tctl("requests", "create", ALICE, "--roles=access", f"--reason=for {BOB}")
        home.tctl("lock", f"--user={BOB}", f"--message=ask {ALICE}")
        locks = ["sqlite3", "-cmd", ".timeout 10000", "replica/backend/sqlite.db",
                 "select 1 from kv where key like '/locks/%'"]
        until("the replica has the lock", lambda: self.call(*locks), run)
        run.end(signal.SIGTERM)
        return since

    def test_one_command_fills_a_running_test_cluster(self):
        config = cluster.configure(self, "")
        home, test = (Machine(self, name, config, own_disk=True) for name in ("home", "test"))
        home.start()
        home.wait()
        since = self.record(home)
        replay = ("replay", "--test-cluster", "--pseudonyms", "key", "--since", since, "--speed", "10x")
        for production, why in (("home", "the same SQLite file"), ("replica", "is no test cluster")):
            self.aim(production)
            refused = self.driftless(*replay)
            self.assertFalse(refused.succeeds())
            self.assertIn(why, str(refused))
        home.stop()

        test.start()
        test.wait()
        test.create(user("tester", "editor"))
        status = test.tctl("status")
        self.aim("test", profile="test-cluster", include=["/locks/", "/access_requests/"],
                 replace=[{"prefix": "/web/users/", "field": "spec.traits.db_names", "value": "test"}])
        self.driftless(*replay).output()
        self.check(test)
        test.restart()
        self.check(test)
        self.assertEqual(test.tctl("status"), status)

        self.driftless(*replay, "--until", since).output()
        self.wait_for_users(test, ALICE, CAROL)
        until("the lock is gone", lambda: not test.get("locks"), test.process)
        for file in (self.folder / "test/backend").iterdir():
            self.assertEqual([name for name in (ALICE, BOB, CAROL) if name.encode() in file.read_bytes()], [])

    def test_a_fresh_teleport_follows_production(self):
        config = cluster.configure(self, "")
        home, test = (Machine(self, name, config, own_disk=True) for name in ("home", "test"))
        home.start()
        home.wait()
        self.record(home)
        home.stop()
        test.start()
        test.wait()
        test.create(user("tester", "editor"))

        self.aim("test", name="test", profile="test-cluster", pseudonyms="${file:%s}" % self.write("key", "ab" * 32))
        self.driftless("run")
        self.wait_for_users(test, ALICE, BOB)
        test.tctl("requests", "create", self.pseudonym(ALICE), "--roles=access")
        self.assertRaisesRegex(AssertionError, "can not request|cannot request|not allowed", test.tctl, "requests", "create", self.pseudonym(BOB), "--roles=access")

    def wait_for_users(self, test, *names):
        expected = {"tester", *map(self.pseudonym, names)}
        until(f"the users are {expected}",
              lambda: {name for name in test.names("users") if not name.startswith("@")} == expected, test.process)

    def check(self, test):
        alice, bob = self.pseudonym(ALICE), self.pseudonym(BOB)
        self.wait_for_users(test, ALICE, BOB)
        locks = until("the lock is there", lambda: test.get("locks"), test.process)
        self.assertEqual(locks[0]["spec"]["target"], {"user": bob})
        traits = test.get(f"user/{alice}")[0]["spec"]["traits"]
        self.assertEqual((traits["logins"], traits["db_names"]), ([alice, "root"], ["test"]))
        self.assertEqual(test.get("role/dev")[0]["spec"]["allow"]["impersonate"]["users"], [bob])
        self.assertEqual(json.loads(test.tctl("requests", "ls", "--format=json"))[0]["spec"]["user"], alice)
        test.sign(alice)
        self.assertRaisesRegex(AssertionError, "lock targeting", test.sign, bob)
