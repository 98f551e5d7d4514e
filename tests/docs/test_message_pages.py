"""Every finding of the doctors and every log action can be looked up in the reference."""

from __future__ import annotations

import re

import pytest

from docs.site.messages import Message, findings, findings_in, records, records_in
from tests.support.paths import ROOT


def handwritten_rows(name: str) -> list[list[str]]:
    page = (ROOT / "docs/reference" / name).read_text()
    page = re.sub(r"<!-- generated: .*?<!-- end -->", "", page, flags=re.DOTALL)
    return [line.strip("| ").split(" | ") for line in page.splitlines() if line.startswith("| `")]


def without_text(found: list[Message]) -> set[str]:
    return {each.name for each in found} - {each.name for each in found if each.text}


@pytest.mark.long
def test_every_finding_is_explained() -> None:
    rows = handwritten_rows("doctor.md")
    described = {(code.strip("`"), level) for code, levels, _ in rows for level in levels.split(", ")}
    assert described <= {(each.name, each.level) for each in findings()}
    assert without_text([each for each in findings() if each.level != "ok"]) <= {code for code, _ in described}


@pytest.mark.long
def test_every_log_action_is_explained() -> None:
    described = {name for names, _ in handwritten_rows("log-actions.md") for name in re.findall(r"\w+", names)}
    assert without_text(records()) <= described <= {each.name for each in records()}


def test_findings_are_read_from_the_source() -> None:
    source = "what = f'slot {name} is idle'\nwarning('slot', what, 'Drop it.')\nok('lanes', text)"
    assert list(findings_in(source)) == [
        Message("slot", "warning", "slot … is idle", "Drop it."),
        Message("lanes", "ok", ""),
    ]


def test_log_records_are_read_from_the_source() -> None:
    source = """
def direct():
    extra = {"action": "found"}
    _log.info("found %d rows", count, extra=extra)

def _emit(level, action, text):
    _log.log(level, text, extra={"action": action})

_emit(logging.ERROR, "lost", "lost %s rows")
"""
    assert list(records_in(source)) == [
        Message("found", "info", "found … rows"),
        Message("lost", "error", "lost … rows"),
    ]
