"""Runs the services of docker-compose.yml without a Docker engine.

Compose itself reads the file. Each service gets its command, environment, volumes, user and host name, and namespaces
for processes and mounts. A program of this machine stands in for each image. All share one network, with only loopback.
"""

import json
import os
import shlex
import signal
import subprocess
from pathlib import Path

from cluster import program
from sandbox import ROOT, driftless, fixture, shell, until

NOBODY = 65534
POSTGRESQL = """PATH=$(printf '%s:' /usr/lib/postgresql/*/bin)$PATH
initdb --no-sync -E UTF8 -U postgres -A "$POSTGRES_HOST_AUTH_METHOD" /tmp/data
exec postgres -D /tmp/data -h '*' -k /tmp"""
KAFKA = r"""env | sed -n 's/^KAFKA_//p' | awk -F= '{ gsub("_", ".", $1); print tolower($1) "=" $2 }' >/tmp/properties
java -cp '/opt/kafka/*' kafka.tools.StorageTool format -t bGFiLWxhYi1sYWItbGFiLQ -c /tmp/properties
exec java -Xmx512m -cp '/opt/kafka/*' kafka.Kafka /tmp/properties"""
DYNAMODB = """shift 2
exec java -Xmx512m -cp '/opt/dynamodb/*' software.amazon.dynamodb.services.local.main.ServerRunner "$@" """

# The user and the entry point of each image. Debian has no Grafana.
IMAGES = {
    "driftless-lab": (NOBODY, ["driftless"]),
    "dynamodb-local": (NOBODY, ["sh", "-ec", DYNAMODB, "sh"]),
    "etcd": (0, []),
    "grafana": (NOBODY, ["sleep", "infinity"]),
    "kafka": (NOBODY, ["sh", "-ec", KAFKA]),
    "postgres": (NOBODY, ["sh", "-ec", POSTGRESQL]),
    "prometheus": (NOBODY, ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/tmp"]),
    "setup": (0, []),
    "teleport-distroless": (0, ["teleport", "start", "-c", "/etc/teleport/teleport.yaml"]),
    "versitygw": (0, ["versitygw"]),
}


class Compose:
    def __init__(self, sandbox):
        self.sandbox, self.running = sandbox, {}
        config = [*shlex.split(os.environ.get("COMPOSE", "docker compose")), "--profile=*", "config", "--format=json"]
        self.services = json.loads(subprocess.check_output(config, cwd=ROOT))["services"]
        self.addresses = {name: f"127.0.1.{number}" for number, name in enumerate(self.services, 1)}
        hosts = sandbox.write("hosts", "127.0.0.1 localhost\n" + "".join(f"{a} {n}\n" for n, a in self.addresses.items()))
        hosts.chmod(0o644)
        system = "/bin /lib /lib64 /usr /dev /proc /etc/alternatives /etc/passwd /etc/ssl".split()
        self.files = {str(path): path for path in [*map(Path, system), *Path("/etc").glob("java*")] if path.exists()}
        self.files |= {"/etc/hosts": hosts, "/opt/bin/driftless": driftless(), "/opt/bin/teleport": program("teleport"),
                       "/opt/bin/tctl": program("tctl"), "/opt/bin/etcd": fixture("etcd-*"),
                       "/opt/bin/versitygw": fixture("s3-*"), "/opt/kafka": fixture("kafka-*"),
                       "/opt/dynamodb": fixture("dynamodb-local-*")}
        (sandbox.folder / "root").mkdir()

    def mounts(self, service):
        yield from ((source, target, "rbind") for target, source in self.files.items())
        for volume in service.get("volumes", []):
            source = self.sandbox.folder / "volumes" / volume["source"]
            if volume["type"] == "volume":
                source.mkdir(parents=True, exist_ok=True)
            yield source, volume["target"], "bind,ro" if volume.get("read_only") else "bind"

    def start(self, name, words=(), stdin=os.devnull, entry=True):
        service, address = self.services[name], self.addresses[name]
        user, entry_point = IMAGES[service.get("image", name).split(":")[0].split("/")[-1]]
        entry_point = service.get("entrypoint") or entry_point
        # Both etcd servers use the same ports, so each gets its own address.
        words = words or [word.replace("0.0.0.0", address) for word in service.get("command") or []]
        script = [shell("hostname", service.get("hostname", name)), "mount -t tmpfs -o mode=755 none root",
                  "mkdir -m 1777 root/tmp"]
        for source, target, options in self.mounts(service):
            create = ["mkdir", "-p"] if source.is_dir() else ["install", "-D", os.devnull]
            script += [shell(*create, f"root{target}"), shell("mount", "-o", options, source, f"root{target}")]
        variables = {"PATH": "/opt/bin:/usr/bin:/bin", "HOME": "/tmp", "ETCDCTL_ENDPOINTS": f"{address}:2379"}
        variables |= service.get("environment", {})
        script.append(shell("exec", "chroot", f"--userspec={user}:{user}", "root", "env", "-iC/tmp",
                            *map("=".join, variables.items()), *(entry_point if entry else []), *words)
                      + f" <{shell(stdin)}")
        return self.sandbox.start("unshare", "--uts", "--pid", "--fork", "--mount-proc", "sh", "-e",
                                  self.sandbox.write(f"logs/{self.sandbox.started + 1:03}.sh", "\n".join(script)), name=name)

    def runs(self, name):
        return name in self.running and self.running[name].poll() is None

    def up(self, name, seen):
        """Visits each service once, as Compose does: a second `setup` would rewrite files that are being read."""
        if name in seen:
            return
        seen.add(name)
        service = self.services[name]
        for other, need in service.get("depends_on", {}).items():
            self.up(other, seen)
            if need["condition"] == "service_completed_successfully":
                self.running[other].output()
        if not self.runs(name):
            self.running[name] = self.start(name)
        if check := service.get("healthcheck"):
            until(f"{name} is healthy", lambda: self.start(name, check["test"][1:], entry=False).succeeds(),
                  self.running[name])

    def up_all(self, *profiles):
        seen = set()
        for name, service in self.services.items():
            if set(service.get("profiles", [None])) & {None, *profiles}:
                self.up(name, seen)

    def end(self, names, how):
        for name in names:
            self.running[name].end(how)

    def command(self, words, stdin):
        """Does what `docker compose WORDS` does. Returns the process of `run` and `exec`."""
        match words:
            case ["up", "--detach", "--wait"]:
                self.up_all()
            case ["--profile", profile, "up", "--detach"]:
                self.up_all(profile)
            case ["up", "--detach", "--wait", name]:
                self.up(name, set())
            case ["restart", "--no-deps", name]:
                self.end([name], signal.SIGTERM)
                self.running[name] = self.start(name)
            case ["run", "--rm", "-T", name, *rest] | ["run", "--rm", name, *rest]:
                return self.start(name, rest, stdin)
            case ["exec", "-T", name, *rest] | ["exec", name, *rest]:
                assert self.runs(name), f"{name} does not run"
                return self.start(name, rest, stdin, entry=False)
            case ["stop", *names]:
                self.end(names, signal.SIGTERM)
            case ["kill", *names]:
                self.end(names, signal.SIGKILL)
            case ["--profile", "*", "down", "--volumes"]:
                self.end(self.running, signal.SIGKILL)
            case _:
                raise AssertionError(f"cannot imitate: docker compose {shell(*words)}")

    def run(self, line):
        """Runs a line of the tutorial. Returns its exit code, and what it has printed."""
        line, _, file = line.partition(" < ")
        stdin, process = ROOT / (file or os.devnull), None
        for part in line.split(" | "):
            if process := self.command(shlex.split(part.removeprefix("docker compose ")), stdin):
                if not process.succeeds():
                    break
                stdin = process.out
        return (process.returncode, process.out.read_text() + process.err.read_text()) if process else (0, "")
