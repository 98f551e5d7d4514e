"""Facts for the tables of cases. `producer()` and `subscriber()` are healthy, and their arguments change the facts."""

from dataclasses import replace

from outbox.diagnostics.facts import Facts, ForeignFacts, LedgerFacts, OutboxFacts, RedisFacts, ReportFacts, StreamFacts
from outbox.diagnostics.judge.status import judge_failure_counts, judge_status
from outbox.diagnostics.models import Overview
from outbox.store import StreamHead
from outbox.transport import GroupState, Marker, StreamState
from outbox.transport.reports import ConsumerStatus
from outbox.transport.stream.backlogs import GroupBacklog, StreamBacklog

NAME = "store"
TOPIC = "orders"
NOW = 1_800_000_000.0
MARKER = Marker(1, 1, "token")


def report(name=NAME, topics=(TOPIC,), **fields):
    return ConsumerStatus(name, list(topics), **{"reported_seconds": 1.0, "absent_outboxes": []} | fields)


def reports(*consumers):
    return ReportFacts({each.name: each for each in consumers})


def tables(topic=TOPIC, *, sources=(), **fields):
    """Return consumer tables in which `NAME` reads a topic."""
    consumer = ConsumerStatus(NAME, [topic], is_local=True, **fields)
    return LedgerFacts({NAME: consumer}, dead={}, waiting={}, sources={NAME: sources})


def producer(topic=TOPIC, *, marker=MARKER, outbox=None, ledger=None, **redis):
    """Return an outbox with one batch, which the running consumer `NAME` of another database has acknowledged."""
    head = StreamHead(topic, 1, "token", 1)
    groups = [GroupState(NAME, 0, None, 1, 1, 0, idle_seconds=1.0)] if marker == MARKER else []
    stream = StreamFacts(head, marker, StreamState(len(groups), 0, 0, groups), {NAME: 1})
    stored = {"identity": "1", "epoch": 1, "batch": 1, "relays": 1, "heads": [head], "groups": {topic: {NAME: 1}}}
    healthy = RedisFacts(
        streams=[stream],
        reports=reports(report(topics=[topic])),
        checkpoint_workers={NAME: 1},
        queues=[],
        foreign=ForeignFacts(),
    )
    return Facts(
        outbox=OutboxFacts(**stored | (outbox or {})),
        ledger=ledger or LedgerFacts(dead={}, waiting={}),
        redis=replace(healthy, **redis),
        totals=dict.fromkeys(stream.ranges(), (0, None)),
        now=NOW,
    )


def subscriber(*, ledger=None, **redis):
    """Return a database without an outbox, whose running consumer `NAME` has processed a foreign stream."""
    group = GroupBacklog(NAME, True, 0, None, 0, None, idle_seconds=1.0)
    healthy = RedisFacts(
        reports=reports(report()),
        checkpoint_workers={NAME: 1},
        published={TOPIC: True},
        queues=[],
        foreign=ForeignFacts({TOPIC}, {TOPIC: StreamBacklog(1, 1, MARKER, [group])}),
    )
    return Facts(ledger=ledger or tables(sources=[TOPIC]), redis=replace(healthy, **redis), now=NOW)


def emptied(facts, *, is_running=False):
    """Return a subscriber's facts after Redis has lost its data. Only a running worker has written to it since."""
    redis = RedisFacts(queues=[], foreign=ForeignFacts())
    if is_running:
        redis = replace(redis, reports=facts.redis.reports, checkpoint_workers={NAME: 1})
    return replace(facts, redis=redis)


def overview(facts):
    return Overview(judge_status(facts), judge_failure_counts(facts), {}, 0.0, facts=facts)
