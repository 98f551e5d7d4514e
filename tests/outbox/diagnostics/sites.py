"""Facts for the tables of cases. `producer()` and `subscriber()` are healthy, and their arguments change the facts."""

from dataclasses import replace
from datetime import UTC, datetime

from outbox.diagnostics.facts import Facts, ForeignFacts, LedgerFacts, OutboxFacts, RedisFacts, ReportFacts, StreamFacts
from outbox.diagnostics.judge.status import judge_failure_counts, judge_status
from outbox.diagnostics.models import Overview
from outbox.errors import TransportError
from outbox.store import StreamHead
from outbox.transport import GroupState, Marker, QueueState, StreamState
from outbox.transport.copies import Comparison, CopySummary, Differences
from outbox.transport.naming import Namespace
from outbox.transport.reports import ConsumerStatus, FailureSummary, GapSummary
from outbox.transport.stream.backlogs import GroupBacklog, StreamBacklog

NAME = "store"
TOPIC = "orders"
QUEUE = "queue/mail"
PAUSED_AT = "2027-01-01T00:00:00Z"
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


def failures(state, count=1, seconds=1.0, cause="TimeoutError", stream=TOPIC, **fields):
    return [FailureSummary(stream, state, cause, count, seconds, **fields)]


def gaps(condition, stream=TOPIC, through=None):
    return [GapSummary(stream, condition, f"its gap is {condition}", "", through)]


def kept_copy(topic=TOPIC, *, found=None, is_fill=False, **fields):
    """Return a filled copy, whose last comparison has `found` these `Differences`."""
    last = Comparison("command", NOW, Differences(**found or {}), is_fill=is_fill)
    return CopySummary(**{"table": "prices", "topic": topic, "type": "order", "is_filled": True, "last": last} | fields)


def producer(
    topic=TOPIC, *, marker=MARKER, age=None, workers=1, idle=1.0, consumer=None, outbox=None, ledger=None, **redis
):
    """Return an outbox with one batch, which the running consumer `NAME` of another database has acknowledged.

    Args:
        age: If given, the batch's three events are unacknowledged, and this many seconds old.
        workers: According to the checkpoints. None if they do not tell.
        idle: Seconds since a worker polled. A consumer with 0 workers has left the group without members.
        consumer, outbox, redis: Fields of the consumer's report, of `OutboxFacts` and of `RedisFacts`.
    """
    head = StreamHead(topic, 1, "token", 1)
    acked, undelivered = (1, 0) if age is None else (0, 3)
    group = GroupState(NAME, 0, None, acked, acked, undelivered, idle_seconds=None if workers == 0 else idle)
    groups = [group] if marker == MARKER else []
    stream = StreamFacts(head, marker, StreamState(len(groups), 0, 0, groups), {NAME: acked})
    stored = {"identity": "1", "epoch": 1, "batch": 1, "relays": 1, "heads": [head], "groups": {topic: {NAME: acked}}}
    healthy = RedisFacts(
        streams=[stream],
        reports=reports(report(**{"topics": [topic]} | (consumer or {}))),
        checkpoint_workers={} if workers is None else {NAME: workers},
        queues=[],
        foreign=ForeignFacts(),
    )
    return Facts(
        outbox=OutboxFacts(**stored | (outbox or {})),
        ledger=ledger or LedgerFacts(dead={}, waiting={}),
        redis=replace(healthy, **redis),
        totals=_totals(stream, age),
        now=NOW,
    )


def _totals(stream, age):
    return {(name, after, last): (3, age) if after < last else (0, None) for name, after, last in stream.ranges()}


def reporting(**fields):
    """Return a producer whose consumer's report has these fields."""
    return producer(consumer=fields)


def unavailable(**fields):
    """Return a producer that cannot reach Redis."""
    error = TransportError("down", "ConnectionError")
    return producer(marker=error, error=str(error), workers=None, reports=reports(), queues=None, **fields)


def without_group(facts, *, is_declared, age=1.0):
    """Return a producer's facts without its group in Redis. Unless it `is_declared`, the consumer never existed."""
    [stream] = facts.redis.streams
    stream = replace(stream, state=replace(stream.state, groups=[]))
    if not is_declared:
        stream = replace(stream, declared={})
        redis = replace(facts.redis, reports=reports(), checkpoint_workers={})
        facts = replace(facts, outbox=replace(facts.outbox, groups={}), redis=redis)
    return replace(facts, redis=replace(facts.redis, streams=[stream]), totals=_totals(stream, age))


def queue(*, ready=0, running=0, delayed=0, orphaned=0, oldest=None, due=None, is_owned=True, **fields):
    """Return a producer of jobs. Its `oldest` ready job has waited, and its next is `due` in, that many seconds."""
    counts = {"ready": ready, "running": running, "delayed": delayed}
    next_due = None if due is None else datetime.fromtimestamp(NOW + due, UTC)
    state = QueueState("mail", counts, orphaned, oldest, next_due, NAME if is_owned else None, {"normal": ready})
    facts = producer(QUEUE, queues=[state], **fields)
    return facts if is_owned else without_group(facts, is_declared=False)


def subscriber(*, age=None, workers=1, ledger=None, **redis):
    """Return a database without an outbox, whose running consumer `NAME` has processed a foreign stream.

    See `producer` for the arguments.
    """
    group = GroupBacklog(NAME, True, 0, None, 0 if age is None else 3, age, idle_seconds=1.0 if workers else None)
    healthy = RedisFacts(
        reports=reports(report()),
        checkpoint_workers={NAME: workers},
        published={TOPIC: True},
        queues=[],
        foreign=ForeignFacts({TOPIC}, {TOPIC: StreamBacklog(1, 1, MARKER, [group])}),
    )
    return Facts(ledger=ledger or tables(sources=[TOPIC]), redis=replace(healthy, **redis), now=NOW)


def with_outbox(facts, *, name=None, is_used=True):
    """Give a subscriber an outbox for another topic, whose stream the facts omit."""
    outbox = replace(producer("invoices").outbox, namespace=Namespace(name), groups={})
    return replace(facts, outbox=outbox if is_used else replace(outbox, heads=[], batch=0, relays=0))


def emptied(facts, *, is_running=False):
    """Return a subscriber's facts after Redis has lost its data. Only a running worker has written to it since."""
    redis = RedisFacts(queues=[], foreign=ForeignFacts())
    if is_running:
        redis = replace(redis, reports=facts.redis.reports, checkpoint_workers={NAME: 1})
    return replace(facts, redis=redis)


def overview(facts):
    return Overview(judge_status(facts), judge_failure_counts(facts), {}, 0.0, facts=facts)
