"""A real Teleport cluster: machines with an auth server and a proxy, a node behind a tunnel, and users."""

import http.client
import json
import re
import signal
import ssl
import urllib.request

from sandbox import CLUSTER, given, shell, until

TOKEN = "planted-static-token"

# Each setting differs from Teleport's default, so a standby that forgets one is noticed.
SERVER = """\
version: v3
teleport:
  data_dir: {data_dir}
{storage}
auth_service:
  cluster_name: {cluster}
  listen_addr: 127.0.0.1:3025
  proxy_listener_mode: multiplex
  session_recording: node-sync
  client_idle_timeout: 45m
  tokens: ["node:{token}"]
  authentication:
    type: local
    second_factor: webauthn
    webauthn:
      rp_id: {cluster}
proxy_service:
  web_listen_addr: 127.0.0.1:443
  public_addr: {cluster}:443
  https_keypairs:
    - key_file: {sandbox.key}
      cert_file: {sandbox.certificate}
ssh_service:
  enabled: false
"""


def program(name):
    return given("TELEPORT").with_name(name)


def role(name, **allow):
    return {"kind": "role", "version": "v6", "metadata": {"name": name}, "spec": {"allow": allow}}


def user(name, *roles):
    return {"kind": "user", "version": "v2", "metadata": {"name": name}, "spec": {"roles": roles}}


def lock(name):
    return {"kind": "lock", "version": "v2", "metadata": {"name": name}, "spec": {"target": {"user": name}}}


def configure(sandbox, storage):
    """Writes the teleport.yaml of the first region."""
    data_dir = sandbox.folder / "data"
    data_dir.mkdir()
    text = SERVER.format(data_dir=data_dir, storage=storage, cluster=CLUSTER, token=TOKEN, sandbox=sandbox)
    return sandbox.write("teleport.yaml", text)


def is_reloading(process):
    """A session that begins during a reload loses its recording."""
    log = process.err.read_text()
    return log.count("has started internal reload") > log.count("old service was successfully shut down")


class Machine:
    """Runs an auth server and a proxy. All machines use the same ports, which stands in for moving the DNS name."""

    def __init__(self, sandbox, name, config, own_disk=False):
        self.sandbox, self.name, self.config = sandbox, name, config
        self.process = None
        self.setup = f"hostname {name}"
        if own_disk:
            (sandbox.folder / name).mkdir()
            self.setup += f"; mount --bind {name} data"
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=sandbox.ca))
        self.web = urllib.request.build_opener(tls, urllib.request.ProxyHandler({}))

    def shell(self, command, name="shell"):
        path = f"{program('tctl').parent}:{self.sandbox.environment['PATH']}"
        return self.sandbox.start("unshare", "--mount", "--uts", "sh", "-ec", f"{self.setup}; {command}",
                                  name=f"{self.name}-{name}", PATH=path, TELEPORT_CONFIG_FILE=self.config)

    def start(self, after="true"):
        """Starts Teleport as soon as the command `after` has succeeded, like a unit with ExecStartPre."""
        self.process = self.shell(f"{after}; exec {shell(given('TELEPORT'), 'start', '-c', self.config)}", "teleport")

    def stop(self):
        self.process.end(signal.SIGTERM)

    def restart(self):
        self.stop()
        self.start()
        self.wait()

    def ping(self):
        """The proxy can answer this only with the help of an auth server."""
        try:
            with self.web.open(f"https://{CLUSTER}/webapi/ping", timeout=2) as answer:
                return json.load(answer)
        except (OSError, http.client.HTTPException):
            return None

    def wait(self):
        until(f"{self.name} serves", self.ping, self.process)

    def tctl(self, *words):
        return self.shell(shell("tctl", *words), "tctl").output()

    def pin(self):
        return re.search(r"sha256:\w+", self.tctl("status"))[0]

    def get(self, kind):
        return json.loads(self.tctl("get", kind, "--format=json")) or []

    def names(self, kind):
        return [resource["metadata"]["name"] for resource in self.get(kind)]

    def create(self, *resources):
        self.tctl("create", self.sandbox.write("resources.json", "\n".join(map(json.dumps, resources))))

    def sign(self, name):
        self.tctl("auth", "sign", f"--user={name}", f"--out={name}.pem", "--ttl=4h", "--overwrite")

    def wait_for_phase(self, phase):
        """Waits until this machine and the node are in this phase. Heartbeats may show it minutes later."""
        data_dir = re.search(r"data_dir: *\"?([^\"\n]+)", self.config.read_text())[1]
        query = "select distinct cast(value as text) ->> '$.spec.rotation.phase' from kv where key like '/states/%'"
        for folder, process in [(data_dir, self.process), ("node", self.sandbox.node)]:
            read = ["sqlite3", "-cmd", ".timeout 10000", f"{folder}/proc/sqlite.db", query]
            until(f"{folder} is in the phase {phase}", lambda: self.sandbox.call(*read).strip() == phase, process)
            until(f"{folder} has reloaded", lambda: not is_reloading(process), process)
        self.wait()

    def rotate(self, phase):
        self.tctl("auth", "rotate", "--manual", "--type=host", f"--phase={phase}")
        self.wait_for_phase(phase)


def start_node(sandbox):
    teleport = {"nodename": "node", "data_dir": str(sandbox.folder / "node"), "auth_token": TOKEN,
                "proxy_server": f"{CLUSTER}:443"}
    off = {"enabled": False}
    config = {"version": "v3", "teleport": teleport, "auth_service": off, "proxy_service": off}
    return sandbox.start(given("TELEPORT"), "start", "-c", sandbox.write("node.yaml", json.dumps(config)), name="node")


def tsh(sandbox, name, *words):
    return sandbox.start(program("tsh"), "-i", f"{name}.pem", f"--proxy={CLUSTER}:443", *words)
