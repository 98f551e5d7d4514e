"""docs/reference/doctor.md lists exactly the findings that the doctor commands report."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable

import pytest

from outbox import doctor
from outbox.cli.commands import report
from outbox.cli.monitoring import DOCTOR_NOTE
from outbox.diagnostics.judge.consumer_problems import gap_problem, operator_pause
from outbox.diagnostics.judge.problems import unknown_topic
from outbox.doctor import redis_checks
from outbox.doctor.postgres_checks import _oldest_snapshot
from outbox.embedded import ValkeyServer
from outbox.store.server import OpenTransaction
from tests.support.outbox_findings import redis_facts, single
from tests.support.paths import ROOT
from tests.support.snippets import shown

LEVELS = {"ok", "warning", "error"}


def findings(source: str) -> set[tuple[str, str]]:
    """Code and level of every finding in a module."""
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    named = [call for call in calls if isinstance(call.func, ast.Name) and call.func.id in LEVELS]
    codes = [(call.args[0].value, call.func.id) for call in named if isinstance(call.args[0], ast.Constant)]  # type: ignore[attr-defined]
    assert len(codes) == len(named), "finding codes must be string literals"
    return set(codes)


def test_every_finding_is_explained() -> None:
    files = [*(ROOT / "outbox/doctor").glob("*.py"), *(ROOT / "consumer/operations").glob("*.py")]
    files += [ROOT / "outbox/diagnostics/judge" / name for name in ("verdicts.py", "tables.py")]
    reported = {pair for file in files for pair in findings(file.read_text())}
    for shared in (unknown_topic, gap_problem, operator_pause):
        reported |= findings(inspect.getsource(shared))
    rows = re.findall(
        r"^\| `([a-z][a-z-]+)` \| ([a-z, ]+) \|", (ROOT / "docs/reference/doctor.md").read_text(), re.MULTILINE
    )
    explained = {(code, level) for code, levels in rows for level in levels.split(", ")}
    assert {code for code, _ in reported} == {code for code, _ in explained}
    assert {pair for pair in reported if pair[1] != "ok"} == {pair for pair in explained if pair[1] != "ok"}


def test_sample_matches_the_report(own_valkey: Callable[..., ValkeyServer], capsys: pytest.CaptureFixture[str]) -> None:
    server = own_valkey(settings={"maxmemory": "100mb", "maxmemory-policy": "allkeys-lru"})
    limits = doctor.Limits()
    eviction = single(list(redis_checks.redis(redis_facts(server), limits, 0.8)), "redis-eviction")
    snapshot = _oldest_snapshot([OpenTransaction(4711, "psql", "admin", 5 * 3600, 1, True)], limits)
    passed = [doctor.ok("other", "passed")] * 32
    with pytest.raises(SystemExit):
        report([snapshot, eviction, *passed], as_json=False, strict=False, everything=False, note=DOCTOR_NOTE)
    output = re.sub(r"VACUUM .*", "VACUUM …", capsys.readouterr().out)
    assert f"$ outbox doctor\n{output}" == shown("docs/reference/doctor.md", "doctor")


def test_findings_are_extracted_from_source() -> None:
    assert findings("yield warning('a', 'b', 'c')\nreturn ok('d', 'e')") == {("a", "warning"), ("d", "ok")}
