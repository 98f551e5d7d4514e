"""Check the contents page, which defines the site's navigation."""

from __future__ import annotations

import re

from docs.site.hooks import CONTENTS, shelves
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
PATHS = {name: [path for entry in entries for path in entry.values()] for name, entries in shelves().items()}


def test_every_page_is_listed_once() -> None:
    listed = [CONTENTS, *(path for paths in PATHS.values() for path in paths)]
    assert sorted(listed) == sorted(page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md"))


def test_introductory_pages_avoid_internal_terms() -> None:
    terms = re.compile(r"\b(?:seal|epoch|marker|fetch|barrier)(?:e?s|ed|ing)?\b", re.IGNORECASE)
    paths = PATHS["Basics"] + PATHS["Frameworks"]
    assert [(path, term) for path in paths for term in terms.findall((DOCS / path).read_text())] == []
