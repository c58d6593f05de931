"""Makes the pictures of the README in docs/images, with the program that DRIFTLESS names."""

import html
import os
import shutil
import subprocess
import sys
import textwrap
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
IMAGES, TARGET = ROOT / "docs/images", Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
COLUMNS, ROWS, HEIGHT = 92, 26, 20
TITLE = "driftless demo: a cluster survives a deleted role, a wipe, a lost region, and losing both"
# How long the recording shows its first screen, and its last one.
FIRST_SECONDS, LAST_SECONDS = 12, 6


def save(name, width, height, style, parts):
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="1280" viewBox="0 0 {width} {height}" xml:space="preserve">'
    (IMAGES / name).write_text("\n".join([head, f"<style>{style}</style>", *parts, "</svg>\n"]))


def page():
    story = [sys.executable, ROOT / "tests/browser/page.py", "-k", "story"]
    subprocess.run(story, env=dict(os.environ, SAMPLES="58"), check=True)
    shutil.copy(TARGET / "screenshots/protected-960-light.png", IMAGES / "page.png")


def demo():
    """Records the demo as it runs, and adds time to read before each disaster.

    The recording opens on a full screen, which is also what a viewer without animation shows, and then scrolls.
    """
    begun, lines = time.monotonic(), []
    with subprocess.Popen([os.environ["DRIFTLESS"], "demo"], stdout=subprocess.PIPE, text=True) as running:
        for line in running.stdout:
            begun -= 3 if line == "\n" else 0
            colour = {"#": "#ffc53d", "$": "#70b8ff"}.get(line[0], "#edeef0")
            parts = textwrap.wrap(line, COLUMNS, subsequent_indent=" " * 5, break_on_hyphens=False) or [""]
            lines += [(time.monotonic() - begun, colour, part) for part in parts]
    assert running.returncode == 0
    start = lines[ROWS][0] - FIRST_SECONDS
    seconds = lines[-1][0] - start + LAST_SECONDS

    scrolled = {f"{(at - start) / seconds:.1%}": rows for rows, (at, *_) in enumerate(lines[ROWS:], 1)}
    steps = {"0%": 0, **scrolled, "100%": len(lines) - ROWS}
    rules = "".join(f"{at}{{transform:translateY({-rows * HEIGHT}px)}}" for at, rows in steps.items())
    style = "text{font-family:monospace;font-size:14px;white-space:pre}"
    style += f"@keyframes scroll{{{rules}}}#text{{animation:scroll {seconds:.0f}s step-end infinite}}"
    style += "@media (prefers-reduced-motion){#text{animation:none}}"

    texts = [f'<text y="{n * HEIGHT + 15}" fill="{ink}">{html.escape(text)}</text>' for n, (_, ink, text) in enumerate(lines)]
    window = [
        f"<title>{TITLE}</title>",
        '<rect width="100%" height="100%" fill="#111314" rx="8"/>',
        f'<text x="16" y="23" fill="#b0b4ba">{TITLE}</text>',
        '<path d="M0,36H820" stroke="#43484e"/>',
    ]
    screen = [f'<svg x="16" y="48" width="788" height="{ROWS * HEIGHT}"><g id="text">', *texts, "</g></svg>"]
    save("demo.svg", 820, ROWS * HEIGHT + 64, style, window + screen)


if __name__ == "__main__":
    page()
    demo()
