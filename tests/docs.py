#!/usr/bin/env python3
"""Checks the links and the source paths in the documents: docs.py BOOK

BOOK is the directory that mdBook has built from docs/. Links to other sites are not checked.
"""

import re
import sys
from collections import Counter
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
SUMMARY = DOCS / "SUMMARY.md"

FENCED_CODE = re.compile(r"^ *(`{3,}).*?^ *\1 *$", re.MULTILINE | re.DOTALL)
INLINE_CODE = re.compile(r"(`+)(?:(?!\n\n).)+?\1", re.DOTALL)
# The targets of `[text](target)`, `![text](target)` and `[name]: target`.
LINK = re.compile(r"\]\(([^)\s]+)[^)]*\)|^\[[^]^]+\]: +(\S+)", re.MULTILINE)
HEADING = re.compile(r"^#{1,6} +(.+?) *$", re.MULTILINE)
# A page that a message or a comment names.
REFERENCE = re.compile(r"(?<![\w/])docs/[\w/-]+\.md(?:#[\w-]+)?")
# A source file in backticks, or a folder that begins like one of the sources.
SOURCE_FILE = re.compile(r"`([\w./-]+\.(?:rs|py|proto|toml))`")
SOURCE_PATH = re.compile(r"`((?:src|tests|proto|packaging|programs|commands|data|connections|foundations)/[\w./-]*)`")


class Page(HTMLParser):
    """The links and anchors of a page in HTML or Markdown."""

    def __init__(self, path):
        super().__init__()
        self.links, self.anchors = [], set()
        text = path.read_text(encoding="utf-8")
        if path.suffix == ".md":
            text = FENCED_CODE.sub("", text)
            self.anchors.update(heading_anchors(text))
            text = INLINE_CODE.sub("", text)
            self.links += [inline or named for inline, named in LINK.findall(text)]
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name in ("href", "src") and value:
                self.links.append(value)
            elif name == "id":
                self.anchors.add(value)


page = cache(Page)


def heading_anchors(text):
    """Yields the anchors that code hosts give to the headings. A repeated heading gets a number."""
    seen = Counter()
    for heading in HEADING.findall(text):
        title = re.sub(r"\]\([^)]*\)", "", heading)
        anchor = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
        yield f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor
        seen[anchor] += 1


def broken_links(source, links, directory, root):
    """Yields an error for each link that does not lead from `directory` to a file below `root`, or to its anchor."""
    for link in dict.fromkeys(links):
        url = urlsplit(link)
        if url.scheme or url.netloc:
            continue
        target = (directory / unquote(url.path)).resolve() if url.path else source
        if not target.is_relative_to(root):
            yield source, f"{link} is outside of {root.name}/: name the file in backticks instead"
        elif not target.exists():
            yield source, f"{link} does not exist"
        elif url.fragment and target.suffix in (".md", ".html") and unquote(url.fragment) not in page(target).anchors:
            yield source, f"{link} names no heading of that page"


def files(directory, pattern):
    found = directory.rglob(pattern)
    return sorted(path for path in found if path.is_file() and not {"node_modules", "__pycache__"} & set(path.parts))


def wrong_paths(source, names):
    """Yields an error for each path that exists neither in the repository nor in src/. A file's name alone may be anywhere."""
    text = FENCED_CODE.sub("", source.read_text(encoding="utf-8"))
    for path in dict.fromkeys(SOURCE_FILE.findall(text) + SOURCE_PATH.findall(text)):
        if path not in names and not (ROOT / path).exists() and not (ROOT / "src" / path).exists():
            yield source, f"{path} does not exist: write the path from the root of the repository, or from src/"


def errors(book):
    """Yields each problem as a file and a message."""
    pages = files(DOCS, "*.md")
    for path in [*sorted(ROOT.glob("*.md")), *files(ROOT / "src", "README.md"), *files(ROOT / "tests", "README.md"), *pages]:
        yield from broken_links(path, page(path).links, path.parent, ROOT)

    names = {path.name for folder in ["src", "tests", "proto", "packaging"] for path in files(ROOT / folder, "*")}
    for path in pages:
        yield from wrong_paths(path, names)

    for path in [ROOT / "Makefile", ROOT / "Cargo.toml", *files(ROOT / "src", "*"), *files(ROOT / "packaging", "*")]:
        references = REFERENCE.findall(path.read_text(encoding="utf-8", errors="replace"))
        yield from broken_links(path, references, ROOT, ROOT)

    if not (book / "index.html").exists():
        yield book, "has no index.html: run `make docs`"
    # The links of the page for missing files start at the root of the web server.
    for path in files(book, "*.html"):
        if path.name != "404.html":
            yield from broken_links(path, page(path).links, path.parent, book)

    listed = {DOCS / link for link in page(SUMMARY).links} | {SUMMARY}
    for path in pages:
        if path not in listed:
            yield path, "is not in the book: add it to docs/SUMMARY.md"


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    found = [f"{str(path).removeprefix(f'{ROOT}/')}: {message}" for path, message in errors(Path(sys.argv[1]).resolve())]
    if found:
        sys.exit("\n".join(found))


if __name__ == "__main__":
    main()
