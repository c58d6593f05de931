"""What every proof needs: a network with nothing but loopback, a folder, certificates, and processes."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
PATIENCE = 180
CLUSTER = "teleport.example.com"
REGIONS = ("eu-west-1", "eu-central-1")


def isolate():
    """Runs this program again in namespaces of its own, because Teleport calls cloud addresses when it starts."""
    if os.getpid() != 1:
        user = ["--map-root-user"] if os.getuid() else []
        # When the first process of a PID namespace ends, the kernel kills all others.
        spaces = ["--net", "--pid", "--mount-proc", "--kill-child"]
        os.execvp("setpriv", ["setpriv", "--pdeathsig=KILL", "unshare", *user, *spaces, *sys.orig_argv])
    if Path("/proc/net/route").read_text().count("\n") > 1:
        sys.exit("cannot isolate Teleport: this network namespace has a route")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with tempfile.NamedTemporaryFile("w") as hosts:
        print("127.0.0.1 localhost", CLUSTER, socket.gethostname(), file=hosts, flush=True)
        subprocess.run(["mount", "--bind", hosts.name, "/etc/hosts"], check=True)


def given(variable, default=None):
    """Returns the path that an environment variable names."""
    path = os.environ.get(variable) or default
    assert path and Path(path).exists(), f"set {variable}, as docs/how-to/develop.md says"
    return Path(path).resolve()


def driftless():
    return given("DRIFTLESS", TARGET / "release/driftless")


def fixture(pattern):
    found = list((TARGET / "fixtures").glob(pattern))
    assert found, f"{TARGET}/fixtures/{pattern} is missing: run `make servers`"
    return max(found, key=os.path.getmtime)


def until(what, condition, *needed):
    """Returns the first true result of `condition`. Fails at once if one of the `needed` processes ends before."""
    deadline = time.monotonic() + PATIENCE
    while True:
        ended = [process for process in needed if process.poll() is not None]
        if result := condition():
            return result
        assert not ended, f"while waiting until {what}: {ended[0]}"
        assert time.monotonic() < deadline, "\n".join([f"waited in vain until {what}", *map(str, needed)])
        time.sleep(0.2)


@contextlib.contextmanager
def sqlite_transaction(file):
    """Opens a database that another process writes. Commits and closes it at the end."""
    with contextlib.closing(sqlite3.connect(file, timeout=60)) as database, database:
        yield database


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


def shell(*words):
    return shlex.join(map(str, words))


def figure(text):
    print(f"\nFIGURE {text}", flush=True)


class Process(subprocess.Popen):
    """A process whose output goes to two files."""

    def __init__(self, words, log, **options):
        self.out, self.err = Path(f"{log}.out"), Path(f"{log}.err")
        with self.out.open("w") as out, self.err.open("w") as err:
            super().__init__(words, stdin=subprocess.DEVNULL, stdout=out, stderr=err, start_new_session=True, **options)

    def __str__(self):
        state = "runs" if self.poll() is None else f"exited with {self.returncode}"
        return f"`{shell(*self.args)}` {state}\n{self.out.read_text()[-3000:]}{self.err.read_text()[-3000:]}"

    def succeeds(self):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(PATIENCE)
        assert self.returncode is not None, self
        return self.returncode == 0

    def output(self):
        assert self.succeeds(), self
        return self.out.read_text()

    def events(self, name):
        """Returns the JSON lines with this `event` that the process has printed so far."""
        lines = map(json.loads, self.out.read_text().split("\n")[:-1])
        return [line for line in lines if line.get("event") == name]

    def end(self, how=signal.SIGKILL):
        if self.poll() is None:
            os.killpg(self.pid, how)
            self.wait(PATIENCE)


class Sandbox(unittest.TestCase):
    """A proof with a folder of its own, which stays until the next run so that its logs can be read."""

    maxDiff = None

    def setUp(self):
        self.folder = TARGET / "prove/teleport" / type(self).__name__
        shutil.rmtree(self.folder, ignore_errors=True)
        (self.folder / "logs").mkdir(parents=True)
        self.started = 0
        self.ca, self.certificate, self.key = (self.folder / name for name in ("ca.crt", "server.crt", "server.key"))
        self.environment = {"PATH": os.environ["PATH"], "HOME": self.folder, "SSL_CERT_FILE": self.ca}
        self.make_certificates()

    def make_certificates(self):
        zones = [f"*.{service}{region}.amazonaws.com" for region in REGIONS for service in ("", "s3.", "dynamodb.")]
        self.issue_certificate(self.ca, self.certificate, self.key, ["localhost", CLUSTER, *zones])

    def issue_certificate(self, ca, certificate, key, hosts):
        """Creates a certificate authority, and a certificate of it for these hosts."""
        names = ",".join(f"DNS:{name}" for name in hosts)
        new = ["openssl", "req", "-x509", "-nodes", "-days", "2", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
        ca_key = f"{ca.stem}.key"
        # Python verifies by RFC 5280, which requires this extension of an authority.
        self.call(*new, "-subj", "/CN=authority", "-keyout", ca_key, "-out", ca, "-addext", "keyUsage=critical,keyCertSign")
        self.call(*new, "-subj", "/CN=server", "-keyout", key, "-out", certificate, "-CA", ca,
                  "-CAkey", ca_key, "-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:false")

    def write(self, name, text):
        path = self.folder / name
        path.touch(0o600)
        path.write_text(text)
        return path

    def start(self, *words, name=None, **variables):
        self.started += 1
        log = self.folder / f"logs/{self.started:03}-{name or Path(words[0]).name}"
        process = Process(words, log, cwd=self.folder, env=self.environment | variables)
        self.addCleanup(process.end)
        return process

    def serve(self, port, *words, **variables):
        process = self.start(*words, **variables)
        until(f"port {port} is open", lambda: listens(port), process)
        return process

    def call(self, *words):
        return self.start(*words).output()
