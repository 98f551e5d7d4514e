"""Build the documentation site in strict mode and check its HTML."""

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

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("site")]  # build the site only once

#: List or table syntax that remains in a paragraph when the preceding blank line is missing.
UNRENDERED = re.compile(r"^(?:[*-] |\d+\. |\|.*\|$)", re.MULTILINE)


class Page(HTMLParser):
    """Collect a page's links, anchors, resources and paragraph text."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors: set[str] = {""}
        self.resources: set[str] = set()
        self.paragraphs = ""
        self._in_paragraph = False
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        values = {name: value or "" for name, value in attributes}
        self._in_paragraph = tag == "p" or (self._in_paragraph and tag not in ("ul", "ol", "table", "div"))
        self.anchors |= {values[name] for name in ("id", "name") if name in values}
        if tag == "a" and "href" in values:
            self.links.add(values["href"])
        if "src" in values:
            self.resources.add(values["src"])
        if tag == "link" and values.get("rel") != "canonical":
            self.resources.add(values["href"])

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
    result = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--quiet", "--strict", "--site-dir", folder],
        cwd=ROOT, env=os.environ | {"NO_MKDOCS_2_WARNING": "1"}, capture_output=True, text=True,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
    return {file: Page(file) for file in sorted(folder.rglob("*.html")) if file.name != "404.html"}


def broken_links(site: dict[Path, Page]) -> Iterator[str]:
    for file, page in site.items():
        for link in page.links | page.resources:
            path, anchor = urldefrag(link)
            if re.match(r"[a-z]+:", path):
                if link in page.resources and not path.startswith("data:"):
                    yield f"{file.name} loads {link}"
                continue
            target = (file.parent / unquote(path)).resolve() if path else file
            if not target.is_file() or (target in site and unquote(anchor) not in site[target].anchors):
                yield f"{file.name} links to {link}"


def test_links_resolve_and_resources_are_local(site: dict[Path, Page]) -> None:
    assert sum(len(page.links) for page in site.values()) > 1000
    assert list(broken_links(site)) == []


def test_lists_and_tables_are_rendered(site: dict[Path, Page]) -> None:
    unrendered = {file.name: UNRENDERED.findall(page.paragraphs) for file, page in site.items()}
    assert {name: found for name, found in unrendered.items() if found} == {}, "add a preceding blank line"


def test_every_page_is_in_the_navigation(site: dict[Path, Page]) -> None:
    home = next(
        page for file, page in site.items() if file.parts[-1] == "index.html" and (file.parent / "404.html").exists()
    )
    expected = {
        path.relative_to(ROOT / "docs").with_suffix(".html").as_posix() for path in (ROOT / "docs").rglob("*.md")
    }
    expected = {path.replace("README.html", "index.html") for path in expected}
    assert expected - {urldefrag(link)[0] for link in home.links} == set()
