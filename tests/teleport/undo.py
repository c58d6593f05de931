"""What was deleted by mistake comes back into a running cluster, with the commands of docs/how-to/history.md."""

import json

import cluster
from cluster import Machine, lock, role, user
from sandbox import Sandbox, driftless, figure, shell, until

TOKEN = {"kind": "token", "version": "v2", "metadata": {"name": "planted-join", "expires": "2096-01-01T00:00:00Z"},
         "spec": {"roles": ["Node"]}}


class Undo(Sandbox):
    def driftless(self, *words):
        return self.start(driftless(), *words, "-c", "clone.yaml", name=words[0])

    def spec(self, name):
        got = self.home.shell(shell("tctl", "get", name, "--with-secrets", "--format=json"))
        # Teleport notes anew who has created a user or a lock, and when.
        return got.succeeds() and [{field: value for field, value in of["spec"].items() if "created_" not in field}
                                   for of in json.loads(got.output())]

    def test_a_deleted_resource_comes_back_with_two_commands(self):
        self.home = Machine(self, "home", cluster.configure(self, ""))
        self.home.start()
        self.home.wait()
        self.home.create(role("dev", logins=["dev"]), user("alice", "access"), lock("mallory"), TOKEN)
        self.call(driftless(), "init", "--teleport-config", self.home.config, "--to", self.folder / "replica",
                  "-o", "clone.yaml")
        run = self.driftless("run")
        until("the journal has a snapshot", lambda: "has a new snapshot" in run.err.read_text(), run)

        for name in ("role/dev", "user/alice", "lock/mallory", "token/planted-join"):
            before = until(f"{name} exists", lambda: self.spec(name))
            self.home.tctl("rm", name)
            until(f"{name} is gone", lambda: not self.spec(name))
            # `tctl create` asks the auth server's cache, which `--with-secrets` does not.
            until("the cache knows that", lambda: name not in [f"user/{one}" for one in self.home.names("users")])
            until("the history has that", lambda: "deleted" in self.driftless("history", name).output(), run)

            asked = self.driftless("show", name)
            self.assertFalse(asked.succeeds(), asked)
            words = asked.err.read_text().split("run: driftless ")[1].strip()
            self.home.shell(f"{shell(driftless())} {words} | tctl create -f").output()
            self.assertEqual(until(f"{name} is back", lambda: self.spec(name)), before)

        self.home.shell(shell(driftless(), "show", "role", "-c", "clone.yaml") + " | tctl create -f").output()
        self.assertNotIn("planted", self.driftless("history", "--since", "1h", "--diff", "/").output())
        figure("undo: a deleted role, user, lock and token each come back with 2 commands")
