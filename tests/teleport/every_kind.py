"""A resource of every kind of the open-source edition is deleted, and one pipe brings them back."""

import json
import re
import time

import cluster
from cluster import Machine
from sandbox import ROOT, Sandbox, driftless, figure, shell, sqlite_transaction, until

RESOURCES = ROOT / "tests/teleport/every_kind.yaml"
# Teleport removes these with their bot.
PARTS_OF_BOTS = "role/bot-"
# Teleport writes these anew with each creation.
BOOKKEEPING = ("created_by", "created_at", "revokedAt", "revision", "status", "rotation")


def without_bookkeeping(value):
    if isinstance(value, dict):
        return {field: without_bookkeeping(one) for field, one in value.items() if field not in BOOKKEEPING}
    return [without_bookkeeping(one) for one in value] if isinstance(value, list) else value


class EveryKind(Sandbox):
    def driftless(self, *words):
        return self.start(driftless(), *words, "-c", "clone.yaml", name=words[0])

    def stored(self):
        """Returns the resources as the backend has them, by their keys. driftless has no part in this."""
        with sqlite_transaction(self.folder / "data/backend/sqlite.db") as database:
            rows = database.execute("select key, cast(value as text) from kv where key like '/%' and cast(value as text) like '{%'")
            return {key: without_bookkeeping(json.loads(value)) for key, value in rows}

    def changes(self, since):
        return self.driftless("history", "--since", since, "--with-secrets", "--json")

    def names(self, since):
        history = self.changes(since)
        history.output()
        return list(dict.fromkeys(change["name"] for change in history.events("change")))

    def now(self):
        """Returns a time that the history has reached."""
        moment = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 1))
        until("the history has that time", lambda: self.driftless("show", "cluster_name", "--at", moment).succeeds())
        return moment

    def protect(self):
        self.environment["TELEPORT_UNSTABLE_SCOPES"] = "yes"
        config = cluster.configure(self, "")
        # `tctl` may not replace the settings that a file has made.
        config.write_text(re.sub(r"(?s)  proxy_listener_mode:.*?(?=proxy_service:)", "", config.read_text()))
        self.home = Machine(self, "home", config)
        self.home.start()
        self.home.wait()
        self.call(driftless(), "init", "--teleport-config", config, "--standby", self.folder / "replica", "-o", "clone.yaml")
        run = self.driftless("run")
        until("the journal has a snapshot", lambda: "has a new snapshot" in run.err.read_text(), run)

    def test_one_pipe_brings_each_back_or_names_its_command(self):
        self.protect()
        empty = self.now()
        # The reports come every minute, and the locks twice as often.
        time.sleep(70)
        self.assertEqual(self.names(empty), [], "an idle cluster has a history")

        before_creation = self.stored()
        self.home.tctl("create", "-f", RESOURCES)
        self.home.tctl("workload-identity", "revocations", "add", "--type=x509", "--serial=aabbcc", "--reason=leaked")
        complete = self.now()
        created = {key: value for key, value in self.stored().items() if before_creation.get(key) != value}
        presets = {key: value for key, value in before_creation.items() if key.startswith("/roles/")}
        created |= presets

        kept = []
        for name in [*reversed(self.names(empty)), *(f"role/{value['metadata']['name']}" for value in presets.values())]:
            if name.startswith("user/bot-"):
                name = "bot/" + name.removeprefix("user/bot-")
            words = ["rm", *name.split()]
            if name.startswith("workload_identity_x509_revocation/"):
                words = ["workload-identity", "revocations", "rm", "--type=x509", "--serial=aabbcc"]
            if not name.startswith(PARTS_OF_BOTS) and not self.home.shell(shell("tctl", *words), "rm").succeeds():
                kept.append(name)
        # `tctl` has no command that removes this kind.
        self.assertEqual(kept, ["vnet_config"], "tctl does not know these names")
        changed = {"kind": "vnet_config", "version": "v1", "metadata": {"name": "vnet-config"}, "spec": {"ipv4_cidr_range": "100.96.0.0/12"}}
        self.home.tctl("create", "-f", self.write("changed.json", json.dumps(changed)))
        self.now()
        stored = self.stored()
        lost = {key: value for key, value in created.items() if stored.get(key) != value and "nonce" not in value}

        show = shell(driftless(), "show", "--changed", "--with-secrets", "--at", complete, "-c", "clone.yaml")
        undo = self.home.shell(f"{show} | tctl create -f")
        undo.output()
        commands = re.findall(r"Afterwards, run: (tctl .*)", undo.err.read_text())
        for command in commands:
            self.home.shell(command).output()
        at_start = re.findall(r"(role/\S+?)\W+Its integration, or a restart of Teleport", " ".join(undo.err.read_text().split()))
        self.assertEqual({key for key in lost if key not in self.stored()}, {f"/roles/{name[5:]}/params" for name in at_start})
        self.home.restart()

        stored = self.stored()
        authored = {key: value for key, value in lost.items() if value.get("kind") not in ("semaphore", "auth_server", "proxy", "instance")}
        self.assertEqual({key: stored.get(key) for key in authored}, authored)
        kinds = {value["kind"] for value in authored.values()}
        self.assertGreater(len(kinds), 30, kinds)
        figure(f"the undo: {len(authored)} resources of {len(kinds)} kinds are back; "
               f"with a command of their own: {len(commands)}; with a restart: {len(at_start)}")
