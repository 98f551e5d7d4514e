"""docs/operations/dead-letters.md explains each dead-letter reason exactly once."""

from __future__ import annotations

import re
from pathlib import Path

from consumer.dead_cli import REASONS

ROOT = Path(__file__).parents[2]
#: A letter that is written, an event that failed for good, and one that waits for something else; all by name, but for two.
WRITTEN = re.compile(r'_letter\(item, "(\w+)"|\breason = "(\w+)"|_park\(item, "(\w+)"')
COMPOSED = {"no_key", "no_version"}


def test_every_reason_is_explained() -> None:
    sources = "".join((ROOT / "consumer" / name).read_text() for name in ("process.py", "work.py"))
    made = {next(filter(None, found)) for found in WRITTEN.findall(sources)} | COMPOSED
    page = (ROOT / "docs/operations/dead-letters.md").read_text()
    table = page.partition("| Reason | Cause |")[2].partition("\n\n")[0]
    rows = [row.split("|")[1] for row in table.splitlines() if row]
    explained = [name for row in rows for name in re.findall(r"`(\w+)`", row)]
    assert {"attempts", "payload", "gap", "undecodable"} <= made, "the check sees them"
    assert sorted(explained) == sorted(made), "each once"
    assert {*REASONS} == made | {"failed"}, "Tab completes them"
