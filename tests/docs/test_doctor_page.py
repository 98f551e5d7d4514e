"""docs/reference/doctor.md lists exactly the findings that the doctor commands report."""

from __future__ import annotations

import ast
import inspect
import re

from outbox.diagnostics.judge.consumer_problems import gap_problem, operator_pause
from outbox.diagnostics.judge.problems import unknown_topic
from tests.support.paths import ROOT

LEVELS = {"ok", "warning", "error"}


def findings(source: str) -> set[tuple[str, str]]:
    """Code and level of every finding in a module."""
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    named = [call for call in calls if isinstance(call.func, ast.Name) and call.func.id in LEVELS]
    codes = [(call.args[0].value, call.func.id) for call in named if isinstance(call.args[0], ast.Constant)]  # type: ignore[attr-defined]
    assert len(codes) == len(named), "finding codes must be string literals"
    return set(codes)


def test_every_finding_is_listed() -> None:
    files = [*(ROOT / "outbox/doctor").glob("*.py"), *(ROOT / "consumer/operations").glob("*.py")]
    files += [ROOT / "outbox/diagnostics/judge" / name for name in ("verdicts.py", "tables.py")]
    reported = {pair for file in files for pair in findings(file.read_text())}
    for shared in (unknown_topic, gap_problem, operator_pause):
        reported |= findings(inspect.getsource(shared))
    page = (ROOT / "docs/reference/doctor.md").read_text()
    rows = re.findall(r"^\| `([a-z][a-z-]+)` \| ([a-z, ]+) \|", page, re.MULTILINE)
    explained = {(code, level) for code, levels in rows for level in levels.split(", ")}
    for level, codes in re.findall(r"^The other (error|warning)s are (.*)", page, re.MULTILINE):
        explained |= {(code, level) for code in re.findall(r"`([a-z-]+)`", codes)}
    assert {code for code, _ in reported} == {code for code, _ in explained}
    assert {pair for pair in reported if pair[1] != "ok"} == {pair for pair in explained if pair[1] != "ok"}


def test_findings_are_extracted_from_source() -> None:
    assert findings("yield warning('a', 'b', 'c')\nreturn ok('d', 'e')") == {("a", "warning"), ("d", "ok")}
