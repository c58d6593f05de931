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
COLUMNS, ROWS, HEIGHT = 92, 24, 20


def save(name, width, height, style, parts):
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="1280" viewBox="0 0 {width} {height}" xml:space="preserve">'
    (IMAGES / name).write_text("\n".join([head, f"<style>{style}</style>", *parts, "</svg>\n"]))


def page():
    story = [sys.executable, ROOT / "tests/browser/page.py", "-k", "story"]
    subprocess.run(story, env=dict(os.environ, SAMPLES="58"), check=True)
    shutil.copy(TARGET / "screenshots/protected-960-light.png", IMAGES / "page.png")


def demo():
    """Records the demo as it runs, and adds time to read before each disaster."""
    begun, lines = time.monotonic(), []
    with subprocess.Popen([os.environ["DRIFTLESS"], "demo"], stdout=subprocess.PIPE, text=True) as running:
        for line in running.stdout:
            begun -= 3 if line == "\n" else 0
            colour = {"#": "#ffc53d", "$": "#70b8ff"}.get(line[0], "#edeef0")
            parts = textwrap.wrap(line, COLUMNS, subsequent_indent=" " * 5, break_on_hyphens=False) or [""]
            lines += [(time.monotonic() - begun, colour, part) for part in parts]
    assert running.returncode == 0
    seconds = lines[-1][0] + 6

    def frames(name, rows):
        steps = {f"{(at - lines[0][0]) / seconds:.1%}": rows(n + 1) * HEIGHT for n, (at, *_) in enumerate(lines)}
        steps["100%"] = rows(len(lines)) * HEIGHT
        rules = "".join(f"{at}{{transform:translateY({y}px)}}" for at, y in steps.items())
        return f"@keyframes {name}{{{rules}}}#{name}{{animation:{name} {seconds:.0f}s step-end infinite}}"

    style = f"text{{font:14px monospace;white-space:pre}}#cover{{transform:translateY({ROWS * HEIGHT}px)}}"
    style += frames("text", lambda n: min(0, ROWS - n)) + frames("cover", lambda n: min(n, ROWS))
    texts = [f'<text y="{n * HEIGHT + 15}" fill="{ink}">{html.escape(text)}</text>' for n, (_, ink, text) in enumerate(lines)]
    fill = 'width="100%" height="100%" fill="#111314"'
    screen = [f'<svg x="16" y="16" width="788" height="{ROWS * HEIGHT}"><g id="text">', *texts, f'</g><rect id="cover" {fill}/></svg>']
    save("demo.svg", 820, ROWS * HEIGHT + 32, style, [f'<rect {fill} rx="8"/>', *screen])


if __name__ == "__main__":
    page()
    demo()
