"""What was deleted by mistake comes back into a running cluster, with the commands of docs/how-to/history.md."""

import base64
import hmac
import json
import re
import time
import urllib.error
import urllib.request

import cluster
from cluster import Machine, lock, role, user
from sandbox import CLUSTER, Sandbox, driftless, figure, shell, sqlite_transaction, until

TOKEN = {"kind": "token", "version": "v2", "metadata": {"name": "planted-join", "expires": "2096-01-01T00:00:00Z"},
         "spec": {"roles": ["Node"]}}


def one_time_code(secret, ahead=0):
    """RFC 6238. Teleport takes no code twice, but takes that of the next period."""
    digest = hmac.digest(base64.b32decode(secret), (int(time.time()) // 30 + ahead).to_bytes(8, "big"), "sha1")
    at = digest[-1] & 15
    return f"{(int.from_bytes(digest[at:at + 4], 'big') & 0x7fffffff) % 10**6:06}"


class Undo(Sandbox):
    def driftless(self, *words):
        return self.start(driftless(), *words, "-c", "clone.yaml", name=words[0])

    def spec(self, name):
        got = self.home.shell(shell("tctl", "get", name, "--with-secrets", "--format=json"))
        # Teleport notes anew who has created a user or a lock, and when.
        return got.succeeds() and [{field: value for field, value in of["spec"].items() if "created_" not in field}
                                   for of in json.loads(got.output())]

    def protect(self):
        config = cluster.configure(self, "")
        config.write_text(config.read_text().replace("second_factor: webauthn", 'second_factor: "on"'))
        self.home = Machine(self, "home", config)
        self.home.start()
        self.home.wait()
        self.home.create(role("dev", logins=["dev"]), user("alice", "access"), lock("mallory"), TOKEN)
        self.call(driftless(), "init", "--teleport-config", self.home.config, "--standby", self.folder / "replica",
                  "-o", "clone.yaml")
        run = self.driftless("run")
        until("the journal has a snapshot", lambda: "has a new snapshot" in run.err.read_text(), run)
        return run

    def test_a_deleted_resource_comes_back_with_one_pipe(self):
        run = self.protect()
        for name in ("role/dev", "user/alice", "lock/mallory", "token/planted-join"):
            before = until(f"{name} exists", lambda: self.spec(name))
            self.home.tctl("rm", name)
            until(f"{name} is gone", lambda: not self.spec(name))
            # `tctl create` asks the auth server's cache, which `--with-secrets` does not.
            until("the cache knows that", lambda: name not in [f"user/{one}" for one in self.home.names("users")])
            until("the history has that", lambda: "deleted" in self.driftless("history", name).output(), run)

            self.home.shell(shell(driftless(), "show", name, "--with-secrets", "-c", "clone.yaml") + " | tctl create -f").output()
            self.assertEqual(until(f"{name} is back", lambda: self.spec(name)), before)

        # The open-source edition of Teleport 18 refuses two of its own presets, also from `tctl get roles`.
        accepted = shell("jq", 'select(.metadata.name | IN("access-plugin", "access-plugin-with-review") | not)')
        self.home.shell(shell(driftless(), "show", "role", "-c", "clone.yaml") + f" | {accepted} | tctl create -f").output()
        self.assertNotIn("planted", self.driftless("history", "--since", "1h", "--diff", "/").output())
        figure("undo: a deleted role, user, lock and token each come back with 1 pipe")

    def web(self, method, path, **fields):
        token = "ab" * 32
        headers = {"Content-Type": "application/json", "Cookie": f"__Host-grv_csrf={token}", "X-CSRF-Token": token}
        request = urllib.request.Request(f"https://{CLUSTER}/webapi/{path}", json.dumps(fields).encode(), headers,
                                         method=method)
        try:
            with self.home.web.open(request) as answer:
                return answer.status
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def sign_up(self, name, password, roles):
        """Accepts an invitation as a browser would. Returns the secret of its QR code."""
        token = re.search(r"invite/(\w+)", self.home.tctl("users", "add", name, f"--roles={roles}"))[1]
        self.assertEqual(self.web("GET", f"users/password/token/{token}"), 200)
        with sqlite_transaction(self.folder / "data/backend/sqlite.db") as backend:
            [value] = backend.execute("select value from kv where key = ?", [f"/usertoken/{token}/secrets"]).fetchone()
        secret = re.search(rb'"opt_key":"(\w+)"', value)[1]
        answer = self.web("PUT", "users/password/token", token=token, second_factor_token=one_time_code(secret),
                          password=base64.b64encode(password.encode()).decode())
        self.assertEqual(answer, 200)
        return secret

    def test_one_pipe_brings_back_a_user_with_mfa_a_bot_and_14_roles(self):
        run = self.protect()
        roles = [f"team-{n}" for n in range(14)]
        self.home.create(*(role(name, logins=[name]) for name in roles))
        until("the cache has the roles", lambda: set(roles) <= set(self.home.names("roles")))
        secret = self.sign_up("carol", "planted-password", "team-3")
        self.home.tctl("bots", "add", "ci", "--roles=team-4")
        until("the cache has the bot", lambda: all("bot-ci" in self.home.names(kind) for kind in ("roles", "users")))
        before = [self.spec("roles"), self.home.tctl("bots", "ls").count("bot-ci")]

        def log_in(code):
            return self.web("POST", "sessions/web", user="carol", second_factor_token=code, **{"pass": "planted-password"})

        self.home.tctl("users", "rm", "carol")
        self.home.tctl("bots", "rm", "ci")
        for name in roles:
            self.home.tctl("rm", f"role/{name}")
        self.assertEqual(log_in(one_time_code(secret, 1)), 403)

        said = r"driftless (show .*?) \| tctl create -f.*lost 14 of \d+ roles"
        advice = until("the hold offers the undo", lambda: re.search(said, self.driftless("status").output(), re.S), run)
        self.home.shell(f"{shell(driftless())} {advice[1]} | tctl create -f").output()
        until("all is back", lambda: [self.spec("roles"), self.home.tctl("bots", "ls").count("bot-ci")] == before)
        self.assertEqual(log_in(one_time_code(secret, 9)), 403)
        self.assertEqual(log_in(one_time_code(secret, 1)), 200)

        self.driftless("resume").output()
        until("the replica has all of it", lambda: self.driftless("verify").succeeds(), run)
        figure("undo: a user with MFA, a bot and 14 roles come back with 1 pipe, and the old login works")
