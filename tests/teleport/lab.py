"""Runs each command of docs/tutorials/lab.md, and compares what it prints with the page.

`run.sh Lab` does that without containers. `python3 tests/teleport/lab.py` uses Docker, and deletes the lab's volumes.
"""

import json
import re
import subprocess
import time
import urllib.parse
import urllib.request

from compose import Compose
from sandbox import PATIENCE, ROOT, Sandbox, figure, until

# These change nothing, and show a state that takes a moment to arrive.
OBSERVES = re.compile(r"cli (status|history|backup verify)")
# These must fail, with this exit code.
REFUSED = {"docker compose run --rm gate": 1, "docker compose run --rm cli show role/oncall": 2}
WEB = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def steps():
    """Yields each command with the lines that it must print. A `text` block belongs to the command before it."""
    page = (ROOT / "docs/tutorials/lab.md").read_text()
    for commands, text in re.findall(r"```console\n(.*?)```\s*(?:```text\n(.*?)```)?", page, re.DOTALL):
        *others, last = map(str.strip, re.sub(r"\|\n *", "| ", commands).strip().splitlines())
        yield from ((command, []) for command in others)
        yield last, text.strip().splitlines()


def shows(output, line):
    return re.search(".*".join(map(re.escape, " ".join(line.split()).split("…"))), " ".join(output.split()))


def get(port, path):
    with WEB.open(f"http://127.0.0.1:{port}/{path}", timeout=PATIENCE) as answer:
        return json.load(answer)


def check_prometheus():
    query = "api/v1/query?query=" + urllib.parse.quote('driftless_state{job="driftless",pipeline="cluster"}')
    until("Prometheus has scraped driftless", lambda: get(9090, query)["data"]["result"])
    assert get(9090, "api/v1/rules")["data"]["groups"], "Prometheus has no alert rules"


def check_grafana():
    assert get(3000, "api/dashboards/uid/driftless")["meta"]["provisioned"]


def follow(run, *checks):
    """`run` returns a command's exit code and output. The checks run before the last command, which removes the lab."""
    output, commands = "", list(steps())
    assert len(commands) > 20, "the tutorial's commands are no longer found"
    for number, (command, lines) in enumerate(commands, 1):
        if number == len(commands):
            for check in checks:
                check()
        print("$", command, flush=True)
        deadline = time.monotonic() + (PATIENCE if OBSERVES.search(command) else 0)
        while True:
            code, output = run(command)
            missing = [line for line in lines if not shows(output, line)]
            if code == REFUSED.get(command, 0) and not missing:
                break
            assert time.monotonic() < deadline, f"`{command}` exited with {code}; missing lines: {missing}\n{output}"
            time.sleep(1)
    figure(f"the lab: {len(commands)} commands do what the tutorial says")


class Lab(Sandbox):
    def test_the_tutorial_fails_over_and_back(self):
        follow(Compose(self).run, check_prometheus)


def in_docker(command):
    done = subprocess.run(["bash", "-o", "pipefail", "-c", command], cwd=ROOT, text=True, stdin=subprocess.DEVNULL,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return done.returncode, done.stdout


if __name__ == "__main__":
    follow(in_docker, check_prometheus, check_grafana)
