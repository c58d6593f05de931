"""One key of the standby's `auth_service` changes at a time. A real start on a copy of the replica is the judge."""

import copy
import json
import re
import shutil
import signal

from sandbox import (
    CLUSTER,
    Sandbox,
    driftless,
    figure,
    given,
    listens,
    sqlite_transaction,
    until,
)

SETTINGS = "key like '/authentication/%' or key like '/cluster_configuration/%' and key not like '%/audit'"
REMOVED = None
# Each key with its new value, and a word with which driftless must name it. The last ones change no stored setting.
CHANGES = [
    ("authentication.second_factors", ["otp", "webauthn"], "second_factor"),
    ("authentication.webauthn.rp_id", "other.example.com", "rp_id"),
    ("authentication.webauthn.attestation_allowed_cas", REMOVED, "attestation_allowed_cas"),
    ("authentication.webauthn.attestation_allowed_cas", ["server.crt"], "attestation_allowed_cas"),
    ("authentication.webauthn.attestation_denied_cas", ["/missing.pem"], "attestation_denied_cas"),
    ("authentication.require_session_mfa", REMOVED, "require_session_mfa"),
    ("authentication.locking_mode", REMOVED, "locking_mode"),
    ("authentication.passwordless", False, "passwordless"),
    ("authentication.allow_cli_auth_via_browser", False, "allow_cli_auth_via_browser"),
    ("authentication.default_session_ttl", "30h", "default_session_ttl"),
    ("authentication.hardware_key", REMOVED, "pin_cache_ttl"),
    ("authentication.stable_unix_user_config", REMOVED, "stable_unix_user_config"),
    ("authentication.signature_algorithm_suite", "legacy", "signature_algorithm_suite"),
    ("disconnect_expired_cert", REMOVED, "disconnect_expired_cert"),
    ("message_of_the_day", "Standby", "message_of_the_day"),
    ("client_idle_timeout", REMOVED, "client_idle_timeout"),
    ("ssh_dial_timeout", "9s", "ssh_dial_timeout"),
    ("routing_strategy", "most_recent", "routing_strategy"),
    ("session_recording", "off", "session_recording"),
    ("session_recording_config", {"mode": "node-sync"}, "session_recording_config"),
    ("tokens", ["node,app:planted-static-token"], "tokens"),
    ("proxy_protocol", "sometimes", "proxy_protocol"),
    ("keep_alive_interval", "5m", None),
    ("load_all_cas", True, None),
]


def changed(config, path, value):
    config = copy.deepcopy(config)
    *sections, key = path.split(".")
    keys = config["auth_service"]
    for section in sections:
        keys = keys[section]
    keys[key] = value
    if value is REMOVED:
        del keys[key]
    return config


class StandbySettings(Sandbox):
    def config(self, data_dir):
        authentication = {
            "second_factors": ["webauthn"], "require_session_mfa": True, "locking_mode": "strict",
            "webauthn": {"rp_id": CLUSTER, "attestation_allowed_cas": [str(self.ca)]}, "hardware_key": {"pin_cache_ttl": "1m"},
            "stable_unix_user_config": {"enabled": True, "first_uid": 7000001, "last_uid": 7019999},
        }
        service = {"cluster_name": CLUSTER, "listen_addr": "127.0.0.1:3025", "authentication": authentication,
                   "disconnect_expired_cert": True, "client_idle_timeout": "45m", "session_recording": "node-sync",
                   "tokens": ["node:planted-static-token"]}
        off = {"enabled": False}
        return {"version": "v3", "teleport": {"data_dir": str(self.folder / data_dir)}, "auth_service": service,
                "proxy_service": off, "ssh_service": off}

    def settings(self, data_dir):
        with sqlite_transaction(self.folder / data_dir / "backend/sqlite.db") as database:
            rows = database.execute(f"select key, cast(value as text) from kv where {SETTINGS}")
            return {key: json.loads(value)["spec"] for key, value in rows}

    def starts(self, config):
        server = self.start(given("TELEPORT"), "start", "-c", self.write("started.yaml", json.dumps(config)))
        until("the server is ready or has ended", lambda: server.poll() is not None or "Auth service is starting" in server.err.read_text())
        has_started = server.poll() is None
        server.end(signal.SIGKILL)
        until("its port is free", lambda: not listens(3025))
        return has_started

    def effect(self, config):
        """Returns what a start with `config` really does to a copy of the replica."""
        shutil.rmtree(self.folder / "judge", ignore_errors=True)
        shutil.copytree(self.folder / "replica", self.folder / "judge")
        if not self.starts(config | {"teleport": {"data_dir": str(self.folder / "judge")}}):
            return "stops"
        return "changes" if self.settings("judge") != self.settings("replica") else None

    def report(self, *words):
        """Returns all that a command prints about the standby's settings."""
        done = self.start(driftless(), *words, "--json", "-c", "clone.yaml", name=words[0])
        done.succeeds()
        fields = ("standby_errors", "warnings", "problems", "changed_settings")
        lines = map(json.loads, done.out.read_text().splitlines())
        return json.dumps([line.get(field) for line in lines for field in fields])

    def test_each_change_of_a_stored_setting_and_each_failed_start_is_announced(self):
        self.assertTrue(self.starts(self.config("data")))
        self.write("teleport.yaml", json.dumps(self.config("data")))
        self.call(driftless(), "init", "--teleport-config", "teleport.yaml", "--standby", self.folder / "replica", "-o", "clone.yaml")
        self.call(driftless(), "clone", "-c", "clone.yaml")

        told = {"the dry run": 0, "drill": 0, "no effect": 0}
        for path, value, word in CHANGES:
            with self.subTest(path=path, value=value):
                value = [str(self.certificate)] if value == ["server.crt"] else value
                standby = changed(self.config("replica"), path, value)
                self.write("clone-standby.yaml", json.dumps(standby))
                effect = self.effect(standby)
                self.assertEqual(effect is None, word is None, effect)

                pattern = word or "setting|ended with"
                if re.search(pattern, self.report("promote", "--dry-run", "--servers-stopped")):
                    self.assertTrue(effect, "a false alarm of the dry run")
                    told["the dry run"] += 1
                    continue
                drilled = self.report("drill", "--teleport", given("TELEPORT"))
                self.assertEqual(bool(re.search(pattern, drilled)), bool(effect), drilled)
                told["drill" if effect else "no effect"] += 1
        figure(f"{len(CHANGES)} changes of the standby's file: " + ", ".join(f"{how}: {count}" for how, count in told.items()))
