"""The problems that follow from a site's facts."""

from dataclasses import replace

import pytest

from outbox.diagnostics.facts import ForeignFacts
from outbox.diagnostics.judge.problems import problems
from outbox.errors import AccessDenied
from outbox.transport.reports import AbsentOutbox, FailureSummary
from tests.outbox.diagnostics.sites import TOPIC, emptied, overview, producer, report, reports, subscriber, tables

DENIED = AccessDenied("no permission", "NOPERM")


def failing(topic):
    return [FailureSummary(topic, "retrying", "TimeoutError", 50, 600.0)]


def beside(other, **redis):
    """Return a producer whose Redis also has the report of another database's consumer."""
    return producer(reports=reports(report(), other), **redis)


CASES = {
    "healthy producer": (producer(), {}),
    "healthy subscriber": (subscriber(), {}),
    "lost stream of a stopped consumer": (emptied(subscriber()), {"redis-data-lost": "error"}),
    "lost stream of a running consumer": (emptied(subscriber(), is_running=True), {"redis-data-lost": "warning"}),
    "lost stream beside an unused outbox": (
        replace(emptied(subscriber()), outbox=replace(producer().outbox, heads=[], groups={}, batch=0, relays=0)),
        {"redis-data-lost": "error"},
    ),
    "lost stream of one of two outboxes": (
        subscriber(ledger=tables(sources=[TOPIC, f"{TOPIC}:outbox=eu"])),
        {"redis-data-lost": "warning"},
    ),
    "lost stream that the consumer has left": (subscriber(ledger=tables(sources=[TOPIC, "clicks"])), {}),
    "unreadable stream is not called lost": (
        subscriber(ledger=tables(sources=[f"{TOPIC}:outbox=eu"]), foreign=ForeignFacts(streams={TOPIC: DENIED})),
        {"stream-unusable": "error"},
    ),
    "topic that never had an event": (emptied(subscriber(ledger=tables())), {"topic-unknown": "warning"}),
    "another team's consumer awaits its producer": (beside(report("search", ["products"])), {}),
    "another team's consumer fails after a flush": (
        beside(report("search", ["products"], failures=failing("products"), paused_at="2027-01-01T00:00:00Z")),
        {},
    ),
    "another team's consumer fails in a third topic": (
        beside(report("search", [TOPIC, "products"], failures=failing("products"))),
        {},
    ),
    "another team's consumer misses a third outbox": (
        beside(
            report("search", [TOPIC, "products"], absent_outboxes=[AbsentOutbox("products", "eu")]),
            published={"products": True},
        ),
        {},
    ),
    "another team's consumer fails in our topic": (
        beside(report("search", failures=failing(TOPIC))),
        {"consumer-failing": "error"},
    ),
    "another team's consumer misspells our topic": (beside(report("search", ["ordres"])), {"topic-unknown": "warning"}),
}


@pytest.mark.parametrize(("facts", "expected"), CASES.values(), ids=CASES)
def test_problems(facts, expected):
    assert {each.code: each.level for each in problems(overview(facts))} == expected


def test_only_its_own_team_is_told_to_correct_a_topic():
    [theirs] = problems(overview(beside(report("search", ["ordres"]))))
    [ours] = problems(overview(producer(ledger=tables("ordres"), reports=reports(report(topics=[TOPIC, "ordres"])))))
    assert ["restart the consumer" in each.do for each in (theirs, ours)] == [False, True]
