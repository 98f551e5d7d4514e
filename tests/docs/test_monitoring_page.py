"""Compare the sample in docs/operations/monitoring.md with the output of `outbox status --check`."""

from __future__ import annotations

from outbox.cli.status_text import check_lines
from outbox.diagnostics.judge.consumer_problems import consumer_problems
from outbox.transport.reports import ConsumerStatus, FailureSummary
from tests.support.snippets import shown

PAGE = "docs/operations/monitoring.md"


def test_check_sample_matches_the_output() -> None:
    failures = [FailureSummary("queue/mail", "retrying", "ConnectionRefusedError", 50, 15.0, types=["send_receipt"])]
    found = list(consumer_problems(ConsumerStatus("mailer", ["queue/mail"], failures, is_local=True)))
    assert "".join(f"{line}\n" for line in check_lines(found)) == shown(PAGE, "check")
