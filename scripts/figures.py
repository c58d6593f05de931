#!/usr/bin/env python3
"""Turns a file of results into tables of medians and two charts.

  figures.py RESULTS   writes them beside that file
  figures.py           writes those of the published run into the documents

The first line of such a file names the machine; crates/testkit/src/bench.rs describes the others.
"""

import html
import json
import math
import sys
from collections import defaultdict
from fnmatch import fnmatchcase
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parent.parent
PUBLISHED = ROOT / "benches/results.jsonl"
BEGIN = "<!-- scripts/figures.py writes this part from benches/results.jsonl. -->"
END = "<!-- End of that part. -->"

OURS = "driftless"
TITLES = {"far": "With one side far away", "peers": "On one machine", "scaling": "By size"}
# The peers of the chart, with the names that it gives them. The tables have all.
RIVALS = {
    "native": "PostgreSQL's built-in logical replication",
    "native replication": "PostgreSQL's built-in logical replication",
    "native table sync": "PostgreSQL's built-in logical replication",
    "make-mirror": "etcdctl make-mirror",
    "pg_restore": "pg_restore",
}
PEERS_TITLE = "Speed of driftless, relative to each database's own tool"
# How many times as fast as a peer driftless wants to be, by patterns of "setup: work, items: peer". The first match
# counts. A bare client or a disk does less than driftless, so its goal is under 1.
GOALS = {
    "postgresql: a cluster's backlog *: native": 1.1,
    "postgresql: inserts with random keys*: native": 1.25,
    "postgresql: inserts with random keys*: native binary": 1.1,
    "postgresql, src 100 ms away: backlog, 20 000: native replication": 0.6,
    "etcd, src 100 ms away: initial snapshot, *": 2.5,
    "etcd: initial snapshot, *": 20,
    "etcd: burst *": 10,
    "dynamodb: *": 0.9,
    "kafka: *: one process": 2,
    "kafka: *": 0.8,
    "journal: *": 0.8,
    "s3: *": 0.8,
    "*": 1,
}
COLOURS = ("#0d74ce", "#cc4e00", "#218358", "#8145b5")


def read(path):
    """Returns the machine, and the runs by (bench, setup, work, items) and by program."""
    head, *runs = map(json.loads, path.read_text().splitlines())
    cases = defaultdict(lambda: defaultdict(list))
    for run in runs:
        cases[run["bench"], run["setup"], run["work"], run["items"]][run["program"]].append(run)
    return head["machine"], cases


def middle(runs, field="seconds"):
    return median(run[field] for run in runs)


def count(items):
    return f"{items:,}".replace(",", " ")


def ratios(programs):
    """Returns how many times as fast as each peer driftless is."""
    return {peer: middle(runs) / middle(programs[OURS]) for peer, runs in programs.items() if peer != OURS}


def beside_goal(case, peer, ratio):
    _, setup, work, items = case
    name = f"{setup}: {work}, {count(items)}: {peer}"
    goal = next(goal for pattern, goal in GOALS.items() if fnmatchcase(name, pattern))
    verdict = "" if ratio >= goal else ", **missed**"
    return f"{ratio:.2f} × `{peer}` (goal {goal:g}{verdict})"


def factors(case, programs):
    return "; ".join(beside_goal(case, peer, ratio) for peer, ratio in ratios(programs).items()).replace("|", r"\|")


def table(cases):
    lines = ["| where | what | items | runs | seconds | as fast as |", "|---|---|---|---|---|---|"]
    for case, programs in cases.items():
        _, setup, work, items = case
        ours = programs[OURS]
        lines.append(f"| {setup} | {work} | {count(items)} | {len(ours)} | {middle(ours):.1f} | {factors(case, programs)} |")
    return "\n".join(lines)


def scaling_table(cases):
    lines = ["| what | items | runs | seconds | µs for each item | MiB | as fast as |", "|---|---|---|---|---|---|---|"]
    for case, programs in sorted(cases.items(), key=lambda case: case[0][2:]):
        *_, work, items = case
        ours = programs[OURS]
        time = f"{middle(ours):.1f} | {middle(ours) / items * 1e6:.1f}"
        memory = f"{middle(ours, 'peak_bytes') / 2**20:.0f}"
        lines.append(f"| {work} | {count(items)} | {len(ours)} | {time} | {memory} | {factors(case, programs)} |")
    return "\n".join(lines)


def text(x, y, words, anchor="start", colour="#1c2024"):
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="{colour}">{html.escape(words)}</text>'


def svg(height, parts):
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 {height}" font-family="sans-serif" font-size="14">'
    return "\n".join([head, '<rect width="100%" height="100%" rx="8" fill="#fff"/>', *parts, "</svg>\n"])


def heading(y, words, size):
    return f'<text x="20" y="{y}" font-size="{size}" font-weight="bold" fill="#1c2024">{html.escape(words)}</text>'


def bar_label(setup, work, items):
    """Leaves out the backend, which the rival's name implies."""
    _, _, distance = setup.partition(", ")
    distance = distance.replace("src ", "source ").replace("dst ", "destination ")
    return ", ".join(filter(None, [work, f"{count(items)} items", distance]))


def peers_chart(cases):
    bars = defaultdict(list)
    for (_, setup, work, items), programs in sorted(cases.items(), key=lambda case: case[0][3]):
        for peer, ratio in ratios(programs).items():
            if peer in RIVALS:
                bars[RIVALS[peer]].append((bar_label(setup, work, items), ratio))
    # Longer bars are cut, so that those near 1 can be told apart.
    left, unit, longest = 540, 90, 3.25
    parts = [
        f"<title>{html.escape(PEERS_TITLE)}</title>",
        heading(34, PEERS_TITLE, 20),
        text(20, 58, "Longer is faster. Blue: driftless is faster. Orange: it is slower."),
    ]
    y = 58
    for rival, rows in sorted(bars.items(), key=lambda group: -len(group[1])):
        y += 40
        parts += [heading(y, f"Compared with {rival}", 15), text(left + unit, y, "same speed", "middle")]
        line = f'<path d="M{left + unit},{y + 6}v{26 * len(rows) + 4}" stroke="#1c2024" stroke-dasharray="3"/>'
        for what, ratio in rows:
            y += 26
            width = min(ratio, longest) * unit
            parts += [
                text(left - 10, y, what, "end"),
                f'<rect x="{left}" y="{y - 14}" width="{width:.0f}" height="18" fill="{COLOURS[ratio < 1]}"/>',
                text(left + max(width, unit) + 6, y, f"{ratio:.2f} ×"),
            ]
        parts.append(line)
    return svg(y + 24, parts)


def panel(left, title, cases, value):
    """Draws value(runs, items) over the logarithm of the items, with one line for each work."""
    lines = defaultdict(dict)
    for (*_, work, items), programs in cases.items():
        lines[work][items] = value(programs[OURS], items)
    sizes = sorted({items for *_, items in cases})
    top = max(max(line.values()) for line in lines.values())

    def x(items):
        return left + 330 * math.log(items / sizes[0]) / (math.log(sizes[-1] / sizes[0]) or 1)

    def y(amount):
        return 260 - 210 * amount / top

    parts = [text(left, 28, title), f'<path d="M{left},45V260h330" fill="none" stroke="#8b8d98"/>']
    parts += [text(x(items), 282, count(items), "middle") for items in sizes]
    parts += [text(left - 8, y(amount) + 5, f"{amount:.0f}", "end") for amount in (0, top / 2, top)]
    for n, ((work, line), colour) in enumerate(zip(lines.items(), COLOURS)):
        points = " ".join(f"{x(items):.0f},{y(amount):.0f}" for items, amount in sorted(line.items()))
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts.append(text(left + 165 * (n % 2), 310 + 20 * (n // 2), work, colour=colour))
    return parts


def scaling_chart(cases):
    time = panel(60, "microseconds for each item", cases, lambda runs, items: middle(runs) / items * 1e6)
    memory = panel(510, "peak memory in MiB", cases, lambda runs, _: middle(runs, "peak_bytes") / 2**20)
    return svg(345, time + memory)


def report(results, images, link):
    """Draws the charts into the folder `images`, and returns the text. That reaches the folder by `link`."""
    machine, cases = read(results)
    (images / "figures.svg").write_text(peers_chart(cases))
    parts = [f"Medians of one run on {machine}.", f"![The ratios of the tables below]({link}figures.svg)"]

    for bench, title in TITLES.items():
        own = {case: programs for case, programs in cases.items() if case[0] == bench}
        if own and bench == "scaling":
            (images / "scaling.svg").write_text(scaling_chart(own))
            parts += [f"### {title}", f"![Time and memory by the number of items]({link}scaling.svg)", scaling_table(own)]
        elif own:
            parts += [f"### {title}", table(own)]
    return "\n\n".join(parts)


def publish():
    page = ROOT / "docs/reference/figures.md"
    before, rest = page.read_text().split(BEGIN)
    _, after = rest.split(END)
    page.write_text(f"{before}{BEGIN}\n\n{report(PUBLISHED, ROOT / 'docs/images', '../images/')}\n\n{END}{after}")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        path = Path(sys.argv[1])
        path.with_suffix(".md").write_text(f"# Results\n\n{report(path, path.parent, '')}\n")
    else:
        publish()
