"""Follows the tutorials and runbooks, block by block. To add a page, add a class at the end.

- `console`: bash runs each command at a terminal that answers `y`. It must exit with 0, unless NOT_RUN lists it.
- `text`: the last commands must have printed each line. Numbers and spacing may differ, and `…` is any text.
- `yaml`: is saved as the default configuration.
"""

import json
import os
import re
import signal
import textwrap
import unittest

import machine
from machine import CONFIG
from patroni import Patroni  # noqa: F401 (unittest finds it here)
from sandbox import ROOT, until

# The commands that do not run here, each with the method that plays its part.
NOT_RUN = {
    # Builds and installation. `make prove` runs them, with scripts/fresh.sh and scripts/package_test.sh.
    r"make (demo|test|dist)": None,
    r"apt install \./target/dist/driftless_\*\.deb": None,
    # tests/browser/page.py runs this one.
    r"driftless demo --serve": None,
    # These need systemd.
    r"systemctl (enable --now|restart) driftless": "restart_service",
    r"systemctl disable --now teleport": "stop_teleport",
    r"systemctl (enable --now teleport|daemon-reload)": None,
    r"systemctl stop teleport driftless": "stop_service",
    r"systemctl start teleport driftless": "restart_service",
    # These need a Kubernetes cluster that runs pods.
    r"helm (--kube-context first )?get values .* > \w+\.yaml": "save_values",
    r"helm --kube-context standby install driftless .*": "install_chart",
    r"helm --kube-context standby install teleport .*": None,
    r"kubectl --context \w+ scale deployment teleport-auth teleport-proxy --replicas=0": "stop_teleport",
    r"kubectl --context first scale deployment teleport-auth teleport-proxy --replicas=2": None,
}
# Of these, the rest of the command runs.
PREFIX = r"^(sudo|kubectl --context standby exec (-it )?driftless-0 --) "


def printed(*processes):
    return " ".join("".join(process.out.read_text() + process.err.read_text() for process in processes).split())


def repeat(text, start, end, at):
    """Inserts steps again, for the other direction."""
    start, end, at = map(text.index, (start, end, at))
    return text[:at] + text[start:end] + text[at:]


def section(text, title):
    """Returns the part of a page under a heading of the second level."""
    return text.split(f"\n## {title}\n")[1].split("\n## ")[0]


class Page:
    """A subclass names the `page`, and takes its backends from a class of machine.py."""

    running = None
    start_message = "claimed the pipeline"

    def test_works_as_it_is_written(self):
        self.follow(self.steps((ROOT / self.page).read_text()))
        self.assertEqual(*(side.keys() for side in self.sides))

    def steps(self, text):
        """Returns the page, with the steps that it asks to repeat written out."""
        return text

    def follow(self, text):
        last = []
        for kind, block in re.findall(r"(?ms)^ *```(\w*)\n(.*?)^ *```$", text):
            self.assertIn(kind, ["console", "text", "yaml"], block)
            if kind == "console":
                lines = re.sub(r"\\\n|(?<=\|)\n|(?<!\S)# .*", "", block)
                commands = filter(None, map(str.strip, re.split(r"\n|&&", lines)))
                last = [process for command in commands if (process := self.enter(command))] or last
            elif kind == "yaml":
                CONFIG.write_text(textwrap.dedent(block))
            else:
                for line in filter(str.strip, block.splitlines()):
                    pattern = re.escape(" ".join(line.split())).replace("…", ".*")
                    self.assertRegex(printed(*last), re.sub(r"\b\d+(\\[ .]\d+)*\b", "[0-9][0-9 .]*", pattern))
        self.assertTrue(last, "no command has run")

    def enter(self, command):
        """Runs a command and returns its process, or plays its part."""
        command = re.sub(PREFIX, "", command)
        for pattern, part in NOT_RUN.items():
            if re.fullmatch(pattern, command):
                print(f"  not run: {command}", flush=True)
                return part and getattr(self, part)(command)
        print(f"  $ {command}", flush=True)
        if command.startswith("driftless run"):
            return self.replicate(command)
        process = self.at_terminal(command)
        if command.startswith("driftless promote --wait"):
            until("the steps are printed", lambda: "Next:" in printed(process), process)
            self.start_teleport()
        process.output()
        return process

    def at_terminal(self, command):
        ours, its = os.openpty()
        for end in (ours, its):
            self.addCleanup(os.close, end)
        os.write(ours, b"y\n")
        return self.start("bash", "-o", "pipefail", "-c", f"exec <{os.ttyname(its)}; {command}")

    def replicate(self, command):
        """Presses Ctrl-C in the last `run`, starts this one, and waits until it has caught up."""
        self.stop_service(command)
        self.running = self.at_terminal(f"exec {command}")

        def caught_up():
            status = self.start(*command.replace("run", "status --json", 1).split())
            views = status.succeeds() and json.loads(status.output())["pipelines"]
            backups = [view["backup"] for view in views or [] if "backup" in view]
            is_backed_up = all(backup["complete"] for backup in backups)
            return views and is_backed_up and all(view["state"] == "following" and view["consistent"] for view in views)

        until("the pipeline has started", lambda: self.start_message in printed(self.running), self.running)
        until("the replica follows", caught_up, self.running)
        return self.running

    def stop_service(self, _):
        if self.running and self.running.poll() is None:
            self.running.end(signal.SIGINT)
            self.running.output()

    def restart_service(self, _):
        self.replicate("driftless run")

    def save_values(self, command):
        self.write(command.split()[-1], machine.VALUES)

    def install_chart(self, command):
        for name in ("clone.yaml", "clone-standby.yaml"):
            CONFIG.with_name(name).write_text((self.folder / name).read_text())
        self.restart_service(command)


class StandalonePage(Page):
    """A page for `machine.Standalone`. Its service may have only a backup, and then claims no pipeline."""

    start_message = "the backup follows the journal"

    def follow_section(self, title):
        self.follow(section((ROOT / self.page).read_text(), title).replace("/mnt/", f"{machine.MOUNTS}/"))

    def enter(self, command):
        """Also saves the identity that `init` prints."""
        process = super().enter(command)
        if process and (identity := re.search(r"AGE-SECRET-KEY-\w+", printed(process))):
            self.write("identity.txt", identity[0] + "\n")
        return process

    def restart_service(self, command):
        super().restart_service(command)
        self.wait_for_status("the backup has everything", r"^Protected\..* audit up to .* recordings up to ")

    def wait_for_status(self, what, pattern):
        until(what, lambda: re.search(pattern, " ".join(self.call("driftless", "status").split())), self.running)


class ReadmeStandalone(StandalonePage, machine.Standalone):
    page = "README.md"

    def test_works_as_it_is_written(self):
        self.follow_section("Back up one Teleport server")


class ReadmeStandby(Page, machine.Aws):
    page = "README.md"

    def steps(self, text):
        return section(text, "Install, run and test") + section(text, "Replicate a cluster to a standby region")


class ReadmeDatabase(Page, machine.Shop):
    page = "README.md"

    def steps(self, text):
        return section(text, "Replicate any PostgreSQL database, etcd or DynamoDB table")


class Standalone(StandalonePage, machine.Standalone):
    page = "docs/tutorials/standalone.md"

    def test_works_as_it_is_written(self):
        live, replica = self.sides
        keys = live.keys()
        self.follow_section("Set up the backup")
        self.follow_section("Check the backup")

        self.wipe()
        self.wait_for_status("the wipe is noticed", "was wiped")
        self.follow_section("Restore after a wipe")
        self.assertEqual(live.keys(), keys)

        self.stop_service(None)
        self.install()
        self.follow_section("Restore on a new server")
        self.assertEqual(live.keys(), keys)

        self.follow_section("Add a replica")
        self.assertEqual(replica.keys(), keys)


class Demo(Page, machine.Sqlite):
    page = "docs/tutorials/demo.md"

    def test_works_as_it_is_written(self):
        self.follow((ROOT / self.page).read_text())


class GettingStarted(Page, machine.Postgresql):
    page = "docs/tutorials/getting-started.md"


class WholeCluster(Page, machine.Aws):
    page = "docs/tutorials/whole-cluster.md"


class Failover(Page, machine.Sqlite):
    page = "docs/how-to/failover.md"

    def steps(self, text):
        # The demo runs the commands of the other disasters.
        text = text[:text.index("## Undo a mistake")]
        return repeat(text, "## Fail over", "## Fail back", at="2. **Go back:**")


class FailoverKubernetes(Page, machine.Aws):
    page = "docs/how-to/failover-kubernetes.md"

    def steps(self, text):
        return repeat(text, "## Fail back", "2. **Go back.**", at="3. **Repeat step 1,**")


if __name__ == "__main__":
    machine.isolate()
    unittest.main()
