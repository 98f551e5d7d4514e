"""The documentation site builds without a warning, and everything in it leads somewhere."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urldefrag

import pytest

from tests.support.paths import ROOT

#: What Markdown leaves of a list or table that began without an empty line before it.
UNREAD = re.compile(r"^(?:[*-] |\d+\. |\|.*\|$)", re.MULTILINE)


class Page(HTMLParser):
    """Links, anchors, what is loaded, and the text of paragraphs."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors: set[str] = {""}
        self.loaded: set[str] = set()
        self.paragraphs = ""
        self._in_paragraph = False
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        given = {name: value or "" for name, value in attributes}
        self._in_paragraph = tag == "p" or (self._in_paragraph and tag not in ("ul", "ol", "table", "div"))
        self.anchors |= {given[name] for name in ("id", "name") if name in given}
        if tag == "a" and "href" in given:
            self.links.add(given["href"])
        if "src" in given:
            self.loaded.add(given["src"])
        if tag == "link" and given.get("rel") != "canonical":
            self.loaded.add(given["href"])

    def handle_endtag(self, tag: str) -> None:
        if tag == "p":
            self._in_paragraph = False
            self.paragraphs += "\n"

    def handle_data(self, data: str) -> None:
        if self._in_paragraph:
            self.paragraphs += data


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, Page]:
    folder = tmp_path_factory.mktemp("site").resolve()
    done = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--quiet", "--strict", "--site-dir", folder],
        cwd=ROOT, env=os.environ | {"NO_MKDOCS_2_WARNING": "1"}, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return {file: Page(file) for file in sorted(folder.rglob("*.html")) if file.name != "404.html"}


def broken(site: dict[Path, Page]) -> Iterator[str]:
    for file, page in site.items():
        for link in page.links | page.loaded:
            path, anchor = urldefrag(link)
            if re.match(r"[a-z]+:", path):
                if link in page.loaded and not path.startswith("data:"):
                    yield f"{file.name} loads {link}"
                continue
            target = (file.parent / unquote(path)).resolve() if path else file
            if not target.is_file() or (target in site and unquote(anchor) not in site[target].anchors):
                yield f"{file.name} links to {link}"


def test_every_link_leads_somewhere_and_nothing_is_loaded_from_elsewhere(site: dict[Path, Page]) -> None:
    assert sum(len(page.links) for page in site.values()) > 1000
    assert list(broken(site)) == []


def test_lists_and_tables_are_such(site: dict[Path, Page]) -> None:
    unread = {file.name: UNREAD.findall(page.paragraphs) for file, page in site.items()}
    assert {name: found for name, found in unread.items() if found} == {}, "an empty line is missing before them"


def test_every_page_is_in_the_navigation(site: dict[Path, Page]) -> None:
    first = next(
        page for file, page in site.items() if file.parts[-1] == "index.html" and (file.parent / "404.html").exists()
    )
    shown = {path.relative_to(ROOT / "docs").with_suffix(".html").as_posix() for path in (ROOT / "docs").rglob("*.md")}
    shown = {path.replace("README.html", "index.html") for path in shown}
    assert shown - {urldefrag(link)[0] for link in first.links} == set()
