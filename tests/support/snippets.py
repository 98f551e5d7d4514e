"""The fenced blocks of README and docs, and the marks above them, such as ``<!-- test: NAME -->``; see tests/docs/test_snippets.py."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import ROOT

PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", *sorted((ROOT / "docs").rglob("*.md"))]
#: `make reference` writes these from the code, and a test sees that they are current.
_GENERATED = re.compile(r"<!-- generated: .*?<!-- end -->", re.DOTALL)
_BLOCK = re.compile(r"(?:^ *<!-- ([a-z]+)(?:: (\S+))? -->\n)?^( *)```(\w*)\n(.*?)^\3```$", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Block:
    """One of them; without a mark, `mark` and `name` are empty."""

    page: str
    line: int
    mark: str
    name: str
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def blocks(file: Path) -> Iterator[Block]:
    """Those of a page that are written by hand."""
    text = _GENERATED.sub(lambda part: "\n" * part[0].count("\n"), file.read_text())
    found = list(_BLOCK.finditer(text))
    assert 2 * len(found) == text.count("```"), f"{file}: a block is not seen"
    for each in found:
        line = text.count("\n", 0, each.start(3)) + 1
        yield Block(str(file.relative_to(ROOT)), line, each[1] or "", each[2] or "", each[4], each[5])


def shown(page: str, name: str) -> str:
    """What stands on a page behind ``<!-- test: name -->``."""
    (text,) = [block.text for block in blocks(ROOT / page) if (block.mark, block.name) == ("test", name)]
    return text
