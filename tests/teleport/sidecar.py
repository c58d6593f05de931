"""docs/how-to/standalone-chart.md, with Teleport's own chart. This proof plays Kubernetes, with plain processes."""

import json
import re
import shutil
import signal
import textwrap
from datetime import datetime, timezone

import yaml

import aws
from cluster import lock, user
from sandbox import CLUSTER, ROOT, Sandbox, driftless, figure, given, shell, until

# These two need a pod's service account.
VALUES = {"clusterName": CLUSTER, "createProxyToken": False, "auth": {"teleportConfig": {"kubernetes_service": {"enabled": False}}}}


class Sidecar(Sandbox):
    def container(self, name, *command):
        """Starts a container's command, with a folder for each volume."""
        [container] = [one for one in self.pod["initContainers"] + self.pod["containers"] if one["name"] == name]
        script = "mount -t tmpfs none /var/lib; mount -t tmpfs none /etc; echo root:x:0:0::/:/bin/sh > /etc/passwd; "
        for mount in container["volumeMounts"]:
            if (folder := self.folder / "volumes" / mount["name"]).exists():
                script += f"mkdir {mount['mountPath']}; mount --bind {shell(folder)} {mount['mountPath']}; "
        words = command or container["command"] + container["args"]
        return self.start("unshare", "--mount", "sh", "-ec", script + 'exec "$@"', name, *words, name=name)

    def tctl(self, *words):
        return self.container("teleport", "tctl", "-c", "/etc/teleport/teleport.yaml", *words)

    def start_pod(self, *options):
        rendered = self.call("helm", "template", "teleport", given("TELEPORT_CHART"), *options)
        objects = {one["kind"]: one for one in yaml.safe_load_all(rendered) if one and one["metadata"]["name"] == "teleport-auth"}
        self.pod = objects["Deployment"]["spec"]["template"]["spec"]
        for volume in ("config", "data"):
            (self.folder / "volumes" / volume).mkdir(exist_ok=True)
        self.write("volumes/config/teleport.yaml", objects["ConfigMap"]["data"]["teleport.yaml"])

        self.processes = {}
        for container in self.pod["initContainers"]:
            process = self.processes[container["name"]] = self.container(container["name"])
            if "restartPolicy" not in container:
                process.output()
        self.processes["teleport"] = self.container("teleport", "teleport", "start", "-c", "/etc/teleport/teleport.yaml")
        until("the auth server answers", lambda: self.tctl("status").succeeds(), self.processes["teleport"])

    def follow(self, section):
        """Runs the commands of a section of the guide. Returns what they have printed."""
        said, secret = "", self.folder / "volumes/driftless"
        for line in "".join(re.findall(r"(?s)```console\n(.*?) *```", section)).splitlines():
            match line.split():
                case ["kubectl", "create", "secret", _, _, *files]:
                    secret.mkdir(parents=True)
                    for file in files:
                        shutil.copy(self.folder / file.removeprefix("--from-file=").removeprefix("$HOME/"), secret)
                case ["kubectl", "patch", *_]:
                    (secret / "identity.txt").unlink()
                case ["kubectl", "exec", _, "-c", name, "--", *command]:
                    said += self.container(name, *command).output()
                case ["kubectl", "logs", _, "-c", name]:
                    said += self.processes[name].output()
                case ["helm", _, _, _, *options]:
                    self.start_pod(*options)
                case _:
                    said += self.call("sh", "-ec", line)
        return said

    def wait_for_backup(self):
        now = datetime.now(timezone.utc)

        def is_complete():
            status = json.loads(self.container("driftless", "driftless", "status", "--json").output())
            backup = status["pipelines"][0].get("backup")
            ends = [backup["complete"], backup["members"].get("audit")] if backup else [None]
            return all(end and datetime.fromisoformat(end) > now for end in ends)

        until("the backup has the state and the events", is_complete, self.processes["driftless"])

    def test_the_guide_brings_a_lost_volume_back_twice(self):
        _, region = aws.start(self)
        region.create_bucket("acme-backups")
        (self.folder / "bin").mkdir()
        (self.folder / "bin/driftless").symlink_to(driftless())
        self.environment["PATH"] = f"{self.folder}/bin:{given('TELEPORT').parent}:{self.environment['PATH']}"
        setup, restore = (ROOT / "docs/how-to/standalone-chart.md").read_text().split("## Restore it")
        self.write("values.yaml", json.dumps(VALUES))
        self.write("sidecar.yaml", textwrap.dedent(re.search(r"(?s)```yaml\n(.*?) *```", setup)[1]))
        self.write("identity.txt", re.search(r"AGE-SECRET-KEY-\w+", self.follow(setup))[0])
        pin = re.search(r"sha256:\w+", self.tctl("status").output())[0]

        for name in ("eve", "mallory"):
            self.tctl("create", self.write("new.json", json.dumps(user(name, "access")) + json.dumps(lock(name)))).output()
            self.wait_for_backup()
            self.processes["teleport"].end(signal.SIGTERM)
            self.processes["driftless"].terminate()
            self.processes["driftless"].succeeds()
            shutil.rmtree(self.folder / "volumes")

            self.assertIn(pin, self.follow(restore))
            self.assertIn(pin, self.tctl("status").output())
            self.assertRaisesRegex(AssertionError, "lock targeting", self.tctl("auth", "sign", f"--user={name}", "--out=user").output)
            self.call("grep", "-r", "--include=*.log", f"lock.created.*{name}", "volumes/data/log")
        figure("teleport standalone chart: restored twice by its guide, with the same pin, its locks and its audit events")
