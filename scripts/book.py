#!/usr/bin/env python3
"""Builds the documents as a site in target/book, and fails if a link in it leads nowhere.

The site has the layout of the repository and the files that its pages link to, so the same links work in both.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.parse import unquote

os.chdir(Path(__file__).resolve().parents[1])
SITE = Path(os.environ.get("CARGO_TARGET_DIR", "target"), "book").resolve()
LINK = re.compile(r'(?:(?<=\]\()|(?<=src=")|(?<=srcset="))[^)#"]+')


def gather(path, into):
    """Copies a file and all that it links to."""
    path = Path(os.path.normpath(path))
    if path.is_file() and not (into / path).exists():
        (into / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, into / path)
        if path.suffix == ".md":
            for link in LINK.findall(path.read_text()):
                gather(path.parent / link, into)


def broken_links():
    for page in sorted(set(SITE.rglob("*.html")) - {SITE / "404.html"}):
        for link in re.findall(r'<[^<>]* (?:href|src|srcset)="(?!\w+:)([^"]*)"', page.read_text()):
            path, _, anchor = unquote(link).partition("#")
            target = page.parent / path if path else page
            if not target.is_file() or (anchor and f'id="{anchor}"' not in target.read_text()):
                yield f"{page.relative_to(SITE)}: nothing is at {link}; link to a file, or a page of docs/SUMMARY.md"


if not shutil.which("mdbook"):
    sys.exit("mdbook is missing: cargo install --locked mdbook")
with tempfile.TemporaryDirectory() as book:
    pages, summary = Path(book, "src"), Path("docs/SUMMARY.md")
    gather(summary, pages)
    (pages / summary.name).write_text(LINK.sub(lambda link: os.path.normpath(f"docs/{link[0]}"), summary.read_text()))
    shutil.copy("docs/book.toml", book)
    if failure := subprocess.call(["mdbook", "build", book, "--dest-dir", SITE]) or "\n".join(broken_links()):
        sys.exit(failure)
print(f"open {SITE}/index.html")
