"""Extract the manual's code blocks and their marks, which tests/docs/test_snippets.py describes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.paths import ROOT

_CONTRIBUTOR_PAGES = (
    "CONTRIBUTING.md",
    "INTERNALS.md",
    "tests/README.md",
    "tests/results.md",
    "tests/security.md",
    "benchmarks/README.md",
)
PAGES = [
    ROOT / "README.md",
    ROOT / "SECURITY.md",
    ROOT / "examples/README.md",
    *(ROOT / name for name in _CONTRIBUTOR_PAGES),
    *sorted((ROOT / "docs").rglob("*.md")),
]
#: Generated sections have their own test.
_GENERATED = re.compile(r"<!-- generated: .*?<!-- end -->", re.DOTALL)
_BLOCK = re.compile(r"(?:^ *<!-- ([a-z]+)(?:: (\S+))? -->\n)?^( *)```(\w*)\n(.*?)^\3```$", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True)
class Block:
    """A fenced code block. `mark` and `name` are empty if it is unmarked."""

    page: str
    line: int
    mark: str
    name: str
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


def blocks(file: Path) -> Iterator[Block]:
    """Yield a page's code blocks, excluding generated sections."""
    text = _GENERATED.sub(lambda part: "\n" * part[0].count("\n"), file.read_text())
    found = list(_BLOCK.finditer(text))
    assert 2 * len(found) == text.count("```"), f"{file}: unmatched code fence"
    for each in found:
        line = text.count("\n", 0, each.start(3)) + 1
        yield Block(str(file.relative_to(ROOT)), line, each[1] or "", each[2] or "", each[4], each[5])


def shown(page: str, name: str) -> str:
    """Return the code block marked ``<!-- test: name -->``."""
    (text,) = [block.text for block in blocks(ROOT / page) if (block.mark, block.name) == ("test", name)]
    return text
