"""The status page in Chromium, and `status` at 80 columns. Takes the program from DRIFTLESS, and saves screenshots in target/screenshots."""

import base64
import contextlib
import html
import os
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import tempfile
import termios
import unittest
from pathlib import Path

from selenium import webdriver
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.support.wait import WebDriverWait

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[2] / "target"))
DRIFTLESS = os.environ.get("DRIFTLESS", TARGET / "long/driftless")
SCREENS = [(390, 844), (960, 860), (1280, 800), (2560, 1440)]
COLUMNS = 80
COLOURS = {"31": "#ff6369", "32": "#3dd68c", "33": "#ffc53d", "39": "inherit"}


class Page(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        options = webdriver.ChromeOptions()
        for option in ["headless", "disable-gpu", "no-first-run", "disable-background-networking", "hide-scrollbars"]:
            options.add_argument(option)
        if os.geteuid() == 0:
            options.add_argument("no-sandbox")
        self.browser = self.enterContext(webdriver.Chrome(service=Service("/usr/bin/chromedriver"), options=options))
        self.demo = self.start("demo", "--serve", "--keep", self.folder / "demo")
        self.browser.get(self.printed(r"http://\S+/"))
        self.printed("Press Enter")

    def start(self, *arguments):
        pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        process = self.enterContext(subprocess.Popen([DRIFTLESS, *arguments], **pipes))
        for last in [signal.SIGCONT, signal.SIGTERM]:
            self.addCleanup(process.send_signal, last)
        return process

    def printed(self, pattern):
        return next(found[0] for line in self.demo.stdout if (found := re.search(pattern, line)))

    def enter(self, until="Press Enter"):
        self.demo.stdin.write("\n")
        self.printed(until)

    def value(self, expression):
        return self.browser.execute_script("return " + expression)

    def shows(self, *patterns):
        """Waits until the visible text has all patterns. Never reloads the page."""
        text = lambda: " ".join(self.value("document.body.innerText").split())
        try:
            WebDriverWait(self.browser, 90, 0.1).until(lambda _: all(re.search(one, text()) for one in patterns))
        except Exception as error:
            raise AssertionError(f"{patterns} is not in: {text()}") from error
        self.assertNotIn("`", text())

    def is_red(self, selector, property):
        colour = self.value(f"getComputedStyle(document.querySelector('{selector}')).{property}")
        red, green, _ = map(int, re.findall(r"\d+", colour))
        return red > 2 * green

    def photograph(self, name):
        (TARGET / "screenshots").mkdir(parents=True, exist_ok=True)
        for width, height in SCREENS:
            screen = dict(width=width, height=height, deviceScaleFactor=1, mobile=False)
            self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
            self.assertEqual(self.value("document.documentElement.scrollWidth"), width)
            self.assertGreater(self.value("document.querySelector('main').getBoundingClientRect().bottom"), 0.9 * height)
            for scheme in ["dark", "light"]:
                features = [dict(name="prefers-color-scheme", value=scheme)]
                self.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", dict(features=features))
                self.browser.save_screenshot(f"{TARGET}/screenshots/{name}-{width}-{scheme}.png")
        loaded = self.value("performance.getEntriesByType('resource').map(one => one.name)")
        self.assertLessEqual(set(loaded), {self.browser.current_url})

    def at_terminal(self, *arguments):
        """Returns what a command of the demo's pipeline prints at a terminal."""
        ours, its = os.openpty()
        termios.tcsetwinsize(its, (24, COLUMNS))
        command = [DRIFTLESS, *arguments, "-c", self.folder / "demo/clone.yaml"]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=its, stderr=its), open(ours, "rb", 0) as screen:
            os.close(its)
            text = b""
            # Linux reports the end of a terminal as an error.
            with contextlib.suppress(OSError):
                while part := screen.read(4096):
                    text += part
        return text.decode().replace("\r", "")

    def photograph_terminal(self, name, *commands):
        """Checks that no line of `commands` breaks within a word, and saves a picture of them. Returns their text."""
        text = "\n".join(f"$ driftless {command}\n{self.at_terminal(*command.split())}" for command in commands)
        plain = re.sub(r"\x1b\[[0-9;]*m", "", text)
        self.assertNotEqual(plain, text, "there is no colour")
        for line in plain.splitlines():
            is_one_piece = re.fullmatch(r" *(\S+|`[^`]*`\S*|driftless .*|tctl .*)", line)
            self.assertTrue(len(line) <= COLUMNS or is_one_piece, line)

        bold = lambda found: f'<b style="color: {COLOURS[found[1]]}">{found[2]}</b>'
        body = re.sub(r"\x1b\[1;(\d+)m(.*?)\x1b\[0m", bold, html.escape(text))
        body = re.sub(r"\x1b\[[0-9;]*m", "", body)
        style = f"width: {COLUMNS}ch; white-space: pre-wrap; word-break: break-all; font: 16px monospace; padding: 1em"
        page = f'<meta charset="utf-8"><pre style="{style}; color: #edeef0; background: #111314">{body}</pre>'

        status_page = self.browser.current_window_handle
        self.browser.switch_to.new_window()
        self.browser.set_window_size(900, 1400)
        self.browser.get("data:text/html;base64," + base64.b64encode(page.encode()).decode())
        self.browser.find_element("tag name", "pre").screenshot(f"{TARGET}/screenshots/{name}-terminal.png")
        self.browser.close()
        self.browser.switch_to.window(status_page)
        return plain

    def test_follows_the_story_of_the_demo(self):
        self.enter()
        self.shows("demo.example.com is Protected", "now\\? Yes", "Brake armed", r"verify \S+ s ago", r"backup \S+ s ago")
        self.shows("drill none yet", "host: keys in the replica sha256:", "roles: 1 deleted", "budget 5")
        self.shows(r"Primary answers \S+ \S+region-a", r"Replica follows \S+ \S+region-b", "A restore reaches back to")
        points = "document.querySelector('path + path').getAttribute('d').split('L').length"
        WebDriverWait(self.browser, 120).until(lambda _: self.value(points) > int(os.environ.get("SAMPLES", 5)))
        self.assertFalse(self.is_red("h1", "color"))
        self.photograph("protected")
        self.assertIn("Protected.", self.photograph_terminal("protected", "status"))

        self.enter()
        self.shows("Brake holding", "driftless promote --source-lost", "driftless resume", "authorities: 2 deleted")
        self.shows("is Degraded", "Replication is paused", r"\(RPO\) [0-9]", r"Held by the brake from \S+ to now")
        self.photograph("held")
        self.assertIn("Replication is paused", self.photograph_terminal("held", "status", "promote --dry-run"))

        self.enter()
        self.shows("demo.example.com is", "has no replica", "driftless failback", r"Promoted at .*region-b\S+ timeline 2")
        self.shows(r"Not a replica .* \S+region-a\S+ Primary .* \S+region-b", "Undone by a rewind", r"backup \S+ s ago")
        self.photograph("promoted")
        self.assertIn("has no replica", self.photograph_terminal("promoted", "status"))

        self.enter()
        self.shows("now\\? Yes", "demo following", "is Protected")
        self.shows(r"Replica follows \S+ \S+region-a", r"Primary answers \S+ \S+region-b")
        self.photograph("failed-back")
        self.assertIn("Protected.", self.photograph_terminal("failed-back", "status"))
        self.assertFalse(self.is_red("body", "backgroundColor"))

    def replicate_a_copy(self, more=""):
        """Replicates a copy of the demo's cluster, after the statements `more`. Returns the process."""
        self.demo.terminate()
        self.demo.wait()
        shutil.copytree(self.folder / "demo/region-a", self.folder / "src")
        sqlite3.connect(self.folder / "src/sqlite.db").executescript(more).connection.close()
        sides = "".join(f"{side}: {{ type: sqlite, path: {self.folder / side} }}\n" for side in ["src", "dst"])
        (self.folder / "clone.yaml").write_text(f"name: state\nlisten: {self.value('location.host')}\n{sides}")
        return self.start("run", "-c", self.folder / "clone.yaml")

    def test_a_frozen_and_a_dead_process_and_a_lost_source(self):
        running = self.replicate_a_copy()
        self.shows("now\\? Yes", "state following", "Last backup none")
        running.send_signal(signal.SIGSTOP)
        self.shows("driftless does not answer")
        running.send_signal(signal.SIGCONT)
        self.shows("now\\? Yes")

        (self.folder / "src").rename(self.folder / "away")
        self.shows("now\\? Yes", "source_silent", "is Degraded", "lost for good driftless promote")
        self.photograph("source-lost")

        running.kill()
        self.shows("driftless does not answer", socket.gethostname(), "^(?!.*Could I recover)")
        self.assertTrue(self.is_red("body", "backgroundColor"))
        self.photograph("dead")

    def test_an_initial_snapshot(self):
        running = self.replicate_a_copy(
            "with recursive n(i) as (select 1 union all select i + 1 from n where i < 2000000) "
            "insert into kv select '/apps/' || i, i, null, cast('{}' as blob), '' from n"
        )
        self.addCleanup(running.kill)
        self.shows("state snapshot", "[1-9][0-9 ]* rows read")
        # The lock keeps the snapshot from ending.
        lock = sqlite3.connect(self.folder / "src/sqlite.db", timeout=60).execute("begin exclusive")
        self.shows("is Unprotected", "now\\? Not now", "snapshot is not finished")
        self.assertTrue(self.is_red("h1", "color"))
        self.photograph("snapshot")
        lock.connection.close()


if __name__ == "__main__":
    unittest.main()
