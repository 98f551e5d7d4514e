"""docs/operations/dead-letters.md explains each dead-letter reason exactly once."""

from __future__ import annotations

import re

from consumer.cli.options import REASONS
from consumer.ledger.dead_letters import GIVEN_UP
from consumer.operations.views import printed_reason
from consumer.processing.failures.policy import CRASH_REASONS
from tests.support.paths import ROOT

#: Reasons that appear as literals in the source.
LITERAL_REASON = re.compile(r'(?:_invalid|_dead_letter)\(item, "(\w+)"|\breason = "(\w+)"')
COMPOSED = {
    "no_key",
    "no_version",
    "restored",
    "hook_failed",
    "lost",
    "lost_applied",
    "version_reused",
    GIVEN_UP,
    *CRASH_REASONS.values(),
}


def test_every_reason_is_explained() -> None:
    sources = "".join(file.read_text() for file in (ROOT / "consumer/processing").rglob("*.py"))
    reasons = {next(filter(None, found)) for found in LITERAL_REASON.findall(sources)} | COMPOSED
    page = (ROOT / "docs/operations/dead-letters.md").read_text()
    table = page.partition("| Reason | Cause |")[2].partition("\n\n")[0]
    rows = [row.split("|")[1] for row in table.splitlines() if row]
    explained = [name for row in rows for name in re.findall(r"`(\w+)`", row)]
    assert {"attempts", "payload", "gap", "undecodable"} <= reasons, "the pattern no longer matches the source"
    printed = {printed_reason(reason, waiting=False) for reason in reasons}
    assert sorted(explained) == sorted(printed)
    only_waiting = {"retrying", "key_blocked", "no_order", "scheduled"}
    assert {*REASONS} == printed | only_waiting, "shell completion must offer every reason"
