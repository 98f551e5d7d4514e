"""Compare an outbox with a consumer's ledger, in one database or two, to find missing and extra events.

Both are streamed in event ID order and differences spill to files, so memory use is bounded. PostgreSQL sorts the
outbox on disk.

The ledger does not record an event's outbox, so an event is extra only if every outbox of the consumer lacks it. Nor
does it record the content, so only the outbox can show that different events have one ID.
"""

from __future__ import annotations

import heapq
import math
import struct
import tempfile
import uuid
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import groupby, islice
from typing import Literal, NamedTuple

from consumer.handlers import Consumer
from consumer.ledger import Connection, Ledger
from consumer.ledger.lost_events import LostEvents
from consumer.ledger.operator.actions import OperatorActions
from consumer.ledger.outboxes import KnownOutbox, KnownOutboxes
from consumer.ledger.schedules import tick_id
from consumer.operations.acknowledgements import Acknowledgements
from consumer.operations.lost_versions import LostVersion, find_lost_versions
from consumer.operations.publishers import read_publishers
from consumer.operations.unrestorable import find_unrestorable
from outbox.store import Recorded, Store
from outbox.store.reconciliation import RepeatedEvent
from outbox.transport import Router, is_queue, topic_of

Verdict = Literal[
    "recorded_again", "before_start", "stale", "late", "missing", "explained", "older", "unchecked", "extra"
]

#: IDs per outbox lookup.
_LOOKUP_BATCH = 100_000
#: Events that are examined together because they were not applied.
_UNAPPLIED_BATCH = 10_000
#: Allowed clock skew between the databases.
_CLOCK_SKEW = timedelta(hours=1)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_IN_MEMORY_BYTES = 1 << 20
_READ_BATCH = 5000  # entries per read of the temporary file


class Found:
    """A list of event IDs, each with a number such as its outbox position. Spills to a temporary file above 1 MiB."""

    _ENTRY = struct.Struct("!16sq")

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES)  # noqa: SIM115  # closed in __del__
        self._number = 0

    def __del__(self) -> None:
        self._file.close()

    def add(self, event_id: uuid.UUID, position: int = 0) -> None:
        """Append an entry. Must not be called once iteration has begun."""
        self._file.write(self._ENTRY.pack(event_id.bytes, position))
        self._number += 1

    def __len__(self) -> int:
        return self._number

    def __iter__(self) -> Iterator[uuid.UUID]:
        return (event_id for event_id, _ in self.numbered())

    def positions(self) -> Iterator[int]:
        """Yield the positions in insertion order."""
        return (position for _, position in self.numbered())

    def numbered(self) -> Iterator[tuple[uuid.UUID, int]]:
        """Yield (ID, number) pairs."""
        for start in range(0, self._number, _READ_BATCH):
            self._file.seek(start * self._ENTRY.size)
            for event_id, number in self._ENTRY.iter_unpack(self._file.read(_READ_BATCH * self._ENTRY.size)):
                yield uuid.UUID(bytes=event_id), number


@dataclass(slots=True)
class Report:
    """The differences between an outbox and a ledger.

    Attributes:
        compared: Events of the consumer's topics and types recorded in the period.
        missing: Not in the ledger, and acknowledged or no longer deliverable; these need republishing.
        late: Not in the ledger, but still to be delivered or acknowledged.
        extra: In the ledger but not recorded in any outbox.
        older: Only in the ledger, but old enough that the outbox may have dropped them.
        dead: Dead-lettered according to the ledger.
        waiting: Waiting for a retry, a handler or an earlier version.
        lost_versions: Keys whose version was set by an extra event, and so suppresses committed ones.
        outbox: The outbox's name, if it has one.
        unchecked_outboxes: The consumer's outboxes that were not searched. The unnamed one has an empty name.
        unchecked: Only in the ledger, but possibly recorded in one of those.
        before_start: Not in the ledger because they precede the consumer's ``start="latest"``.
        unrestorable: Applied once, but their ledger rows were deleted, and their keys' versions now refuse them.
            Those that have not been delivered again are also `missing`.
        reused_ids: IDs of several different events, of which the consumer processes only one. Includes an ID that was
            processed before the period and recorded again in it, if the outbox lacks the first event.
        uncompared_topics: The consumer's topics that this outbox does not publish. Each maps to ``other_outbox`` if
            another outbox has published it, and to ``unpublished`` if none is known to have.
    """

    compared: int = 0
    dead: int = 0
    waiting: int = 0
    older: int = 0
    missing: Found = field(default_factory=Found)
    late: Found = field(default_factory=Found)
    extra: Found = field(default_factory=Found)
    lost_versions: list[LostVersion] = field(default_factory=list)
    outbox: str | None = None
    unchecked_outboxes: list[str] = field(default_factory=list)
    unchecked: int = 0
    before_start: int = 0
    unrestorable: Found = field(default_factory=Found)
    reused_ids: Found = field(default_factory=Found)
    uncompared_topics: dict[str, str] = field(default_factory=dict)


class Unapplied(NamedTuple):
    """The facts about an event whose ledger row is stale, or absent from the period."""

    event: Recorded
    is_stale: bool
    was_processed_earlier: bool
    is_before_start: bool
    is_acknowledged: bool  # and still absent from the ledger afterwards


class Unmatched(NamedTuple):
    """The facts about a ledger row that matches no compared event. Times are in Unix milliseconds."""

    id: uuid.UUID
    recorded_by: int
    is_in_an_outbox: bool  # it was recorded before the period, elsewhere, or with a type that is no longer handled
    retained_since: int


def reconcile(
    consumer: Consumer,
    outbox: Connection,
    ledger: Connection,
    *,
    since: datetime,
    now: datetime,
    transport: Router | None = None,
    outbox_schema: str = "public",
    ledger_schema: str = "public",
    others: Sequence[Connection] = (),
    published: Iterable[KnownOutbox] = (),
    clock_offsets: Mapping[str, float] | None = None,
    owners: Mapping[str, Collection[str]] | None = None,
) -> Report:
    """Compare a consumer's ledger with the events of its topics and handled types recorded since `since`.

    Only the topics that this outbox publishes are compared. The report names the others.

    Args:
        outbox, ledger: Each in a READ COMMITTED transaction, because rows are streamed.
        since: Timezone-aware, and within the retention of both outbox and ledger.
        now: The current time by the outbox's clock.
        transport: The outbox's Redis, which knows the latest acknowledgements. Without it, an event is `late` until
            the relay has stored its acknowledgement in the outbox.
        others: The consumer's other outboxes, each in a transaction and in `outbox_schema`.
        published: The outboxes that Redis knows, which the consumer may not have stored yet.
        clock_offsets: By topic, the seconds by which the outbox's clock is ahead of the Redis clock, which defines
            ``start="latest"``. Defaults to 0.
        owners: By topic, the identities of the outboxes that own its unnamed streams in Redis. Without them, the
            outbox's tables decide which topics it publishes.

    Raises:
        SettingsError: The outbox publishes none of the topics, so nothing can be compared.
        TransportError: Only Redis can tell whether an event is acknowledged, and it failed.
    """
    report = Report()
    store = Store(outbox_schema)
    queries = Ledger(consumer.name, ledger_schema)
    ledger_since = since - _CLOCK_SKEW
    history = KnownOutboxes(consumer.name, ledger_schema)
    publishers = read_publishers(history, ledger, published, owners or {})
    # The ledger also has the events of topics that the consumer has left.
    ledger_topics = {*consumer.topics, *history.topics_read_since(ledger, ledger_since)}
    searched = publishers.of_outbox(store, outbox, ledger_topics)
    own_topics = {topic for topic, _ in searched}
    topics = [topic for topic in consumer.topics if topic in own_topics]
    report.uncompared_topics = publishers.uncompared(consumer.name, consumer.topics, own_topics)
    for other in others:
        searched |= publishers.of_outbox(store, other, ledger_topics)
    report.unchecked_outboxes = sorted({name for topic, name in publishers.known - searched if topic in ledger_topics})

    starts = _start_seconds(consumer, queries, ledger, clock_offsets or {})
    recorded = store.events.recorded(outbox, topics, since)
    table = consumer.handler_table
    expected = (each for each in recorded if table.find(each.topic, each.type) or table.is_step(each.topic, each.type))
    unmatched = Found()
    unapplied = _unapplied(expected, queries.processed.since(ledger, ledger_since), report, unmatched)
    verdicts = defaultdict[Verdict, Found](Found)
    acknowledgements = Acknowledgements(consumer.name, store, outbox, transport)
    for facts in _read_unapplied(store, outbox, queries, ledger, unapplied, ledger_since, starts, acknowledgements):
        verdicts[classify_unapplied(facts, now)].add(facts.event.id, facts.event.position)
    repeated = store.reconciliation.repeated(outbox, topics, since)
    report.reused_ids = reused_ids(consumer, repeated, verdicts["recorded_again"])
    report.outbox = store.names.namespace(outbox).outbox
    for row in _read_unmatched(consumer, store, outbox, others, unmatched, now):
        verdicts[classify_unmatched(consumer, row, report.unchecked_outboxes)].add(row.id)
    _summarize(verdicts, report)

    extra = iter(report.extra)
    lost_events = LostEvents(consumer.name, ledger_schema)
    while ids := list(islice(extra, _LOOKUP_BATCH)):
        report.lost_versions += find_lost_versions(
            consumer, store, outbox, lost_events, ledger, ids, topics=own_topics, others=others
        )
    lost = {each.entity for each in report.lost_versions}
    candidates = heapq.merge(verdicts["missing"].numbered(), verdicts["stale"].numbered())
    while positions := [position for _, position in islice(candidates, _UNAPPLIED_BATCH)]:
        unrestorable = find_unrestorable(consumer, store, outbox, ledger, positions, schema=ledger_schema, lost=lost)
        for event_id in sorted(unrestorable):
            report.unrestorable.add(event_id)
    return report


def classify_unapplied(facts: Unapplied, now: datetime) -> Verdict:
    """Return why an event was not applied."""
    if facts.was_processed_earlier:
        return "recorded_again"
    if facts.is_before_start:
        return "before_start"
    if facts.is_stale:
        return "stale"
    with suppress(ValueError, TypeError):  # only a delayed job has a valid run_at
        if datetime.fromisoformat(facts.event.run_at or "") > now:  # it may be waiting outside Redis
            return "late"
    return "missing" if facts.is_acknowledged else "late"


def classify_unmatched(consumer: Consumer, row: Unmatched, unchecked_outboxes: Collection[str]) -> Verdict:
    """Return why a ledger row has no event. It is extra only if no outbox can have recorded it."""
    if row.is_in_an_outbox or _is_tick(consumer, row.id):
        return "explained"
    if row.recorded_by <= row.retained_since:
        return "older"
    return "unchecked" if unchecked_outboxes else "extra"


def _summarize(verdicts: defaultdict[Verdict, Found], report: Report) -> None:
    report.late = verdicts["late"]
    report.extra = verdicts["extra"]
    report.older = len(verdicts["older"])
    report.unchecked = len(verdicts["unchecked"])
    report.before_start = len(verdicts["before_start"])
    for _, events in groupby(verdicts["missing"].numbered(), key=lambda entry: entry[0]):
        report.missing.add(*next(events))  # a repair can apply only one event per ID


def repairable(report: Report) -> Iterator[tuple[uuid.UUID, int]]:
    """Yield the ID and position of each missing event that is not unrestorable. Both lists are in ID order.

    Publishing the others would give them ledger rows without effects.
    """
    return _without(report.missing, report.unrestorable)


def _without(entries: Found, exclusions: Found) -> Iterator[tuple[uuid.UUID, int]]:
    """Yield the ID and number of each entry that is not excluded. Both lists must be in ID order."""
    remaining = iter(exclusions)
    excluded = next(remaining, None)
    for event_id, number in entries.numbered():
        while excluded is not None and excluded < event_id:
            excluded = next(remaining, None)
        if event_id != excluded:
            yield event_id, number


def reused_ids(consumer: Consumer, repeated: Iterable[RepeatedEvent], recorded_again: Found) -> Found:
    """Return the IDs whose events differ, followed by those of `recorded_again` whose first event is unknown.

    Args:
        repeated: In ID order.
        recorded_again: The sorted IDs that were processed before the period and recorded in it.
    """
    reused = Found()
    compared = Found()
    in_ledger = (each for each in repeated if consumer.handler_table.leaves_ledger_row(each.topic, each.type))
    for event_id, events in groupby(in_ledger, key=lambda event: event.id):
        contents = set[tuple[object, ...]]()
        in_period = False
        before_period = False
        for event in events:
            in_period |= event.is_in_period
            before_period |= not event.is_in_period
            if len(contents) < 2:  # a producer may have given one ID to all its events
                contents.add(_content(event))
        is_reused = len(contents) > 1 and in_period
        if is_reused:
            reused.add(event_id)
        if is_reused or before_period:
            compared.add(event_id)
    if consumer.has_queues:  # calls are deduplicated by ID on purpose, and a long-delayed job is recorded twice
        return reused
    uncompared = (event_id for event_id, _ in _without(recorded_again, compared))
    for event_id, _ in groupby(uncompared):  # an ID may have been recorded several times
        reused.add(event_id)
    return reused


def _content(event: RepeatedEvent) -> tuple[object, ...]:
    """Return what a producer's retry leaves unchanged. Its time, source and headers may differ."""
    if is_queue(event.topic):  # an ID deduplicates the calls of a task by design, whatever their arguments
        return (event.type,)
    return event.topic, event.type, event.key, event.version, event.digest


def _unapplied(
    recorded: Iterable[Recorded], processed: Iterable[tuple[uuid.UUID, str, datetime]], report: Report, unmatched: Found
) -> Iterator[tuple[Recorded, str | None]]:
    """Yield the events that are stale or not in the ledger, with their outcomes.

    Counts all events in `report`, and adds the ledger rows that match no event to `unmatched`.
    Both inputs are in ID order. The ledger is read first, so a concurrent event may appear late but never extra.
    """
    last: uuid.UUID | None = None

    def add_unless_matched(event_id: uuid.UUID, outcome: str, processed_at: datetime) -> None:
        if event_id != last and outcome != "dead":  # a dead event had no effect, and its dead letter reports it
            unmatched.add(event_id, _recorded_by(event_id, processed_at))

    rows = iter(processed)
    row = next(rows, None)
    for event in recorded:
        while row is not None and row[0] < event.id:
            add_unless_matched(*row)
            row = next(rows, None)
        last = event.id
        outcome = row[1] if row is not None and row[0] == event.id else None
        report.compared += 1
        if outcome == "dead":
            report.dead += 1
        elif outcome == "waiting":
            report.waiting += 1
        elif outcome in (None, "stale"):
            yield event, outcome
    while row is not None:
        add_unless_matched(*row)
        row = next(rows, None)


def _read_unapplied(
    store: Store,
    outbox: Connection,
    queries: Ledger,
    ledger: Connection,
    events: Iterator[tuple[Recorded, str | None]],
    ledger_since: datetime,
    starts: Mapping[str, float],
    acknowledgements: Acknowledgements,
) -> Iterator[Unapplied]:
    actions = OperatorActions(queries.consumer, queries.schema)
    while page := list(islice(events, _UNAPPLIED_BATCH)):
        absent = [event for event, outcome in page if outcome is None]
        processed_earlier = queries.processed.before(ledger, [event.id for event in absent], ledger_since)
        positions = [event.position for event in absent if event.id not in processed_earlier]
        before_start = set[int]()
        for topic, seconds in starts.items():
            before_start |= store.reconciliation.sealed_before(outbox, positions, topic, seconds)
        unexplained = set(positions) - before_start
        acknowledged = acknowledgements.among(event for event in absent if event.position in unexplained)
        # A running worker may have processed an event since the ledger was read.
        ids = [event.id for event in absent if event.position in acknowledged]
        processed_since = actions.outcomes(ledger, ids, lock=False)
        for event, outcome in page:
            yield Unapplied(
                event,
                is_stale=outcome == "stale",
                was_processed_earlier=event.id in processed_earlier,
                is_before_start=event.position in before_start,
                is_acknowledged=event.position in acknowledged and event.id not in processed_since,
            )


def _read_unmatched(
    consumer: Consumer, store: Store, outbox: Connection, others: Sequence[Connection], rows: Found, now: datetime
) -> Iterator[Unmatched]:
    """Cleanup runs concurrently, so the retention bound is read after each lookup."""
    remaining = rows.numbered()
    while batch := list(islice(remaining, _LOOKUP_BATCH)):
        ids = [event_id for event_id, _ in batch]
        known = {event_id for each in (outbox, *others) for event_id in store.events.existing_ids(each, ids)}
        bounds = [_retained_since(store, outbox, consumer)]
        for other in others:  # one that is empty may have dropped any event
            bounds.append(_retained_since(store, other, consumer) or now)
        retained_since = max(map(_milliseconds, filter(None, bounds)), default=0)
        for event_id, recorded_by in batch:
            yield Unmatched(event_id, recorded_by, event_id in known, retained_since)


def _start_seconds(
    consumer: Consumer, queries: Ledger, ledger: Connection, clock_offsets: Mapping[str, float]
) -> dict[str, float]:
    """Return the Unix time, by the outbox's clock, before which the consumer skips each topic's events."""
    stored = queries.retention.start_times(ledger)
    starts = {topic: start_ms / 1000 + clock_offsets.get(topic, 0) for topic, start_ms in stored.items()}
    if consumer.start == "latest":  # its first start on a new topic is still to come
        starts |= dict.fromkeys(queries.gaps.new_topics(ledger, consumer.topics), math.inf)
    return {topic: seconds for topic, seconds in starts.items() if not is_queue(topic)}


def _retained_since(store: Store, outbox: Connection, consumer: Consumer) -> datetime | None:
    streams = [head.stream for head in store.batches.heads(outbox) if topic_of(head.stream) in consumer.topics]
    return store.events.retained_since(outbox, store.retention.expired_position(outbox, streams))


def _is_tick(consumer: Consumer, job_id: uuid.UUID) -> bool:
    """Return whether one of the consumer's schedules created the job. No outbox records such a job."""
    if not consumer.schedules or job_id.version != 7:
        return False
    try:
        tick = _EPOCH + timedelta(milliseconds=job_id.int >> 80)
    except OverflowError:  # a producer may choose any ID
        return False
    return any(job_id == tick_id(consumer.name, schedule.type, tick) for schedule in consumer.schedules)


def _recorded_by(event_id: uuid.UUID, processed_at: datetime) -> int:
    """Estimate the latest recording time in Unix milliseconds: the processing time, or an earlier UUIDv7 timestamp."""
    processed = _milliseconds(processed_at)
    return min(processed, event_id.int >> 80) if event_id.version == 7 else processed


def _milliseconds(instant: datetime) -> int:
    return (instant - _EPOCH) // timedelta(milliseconds=1)
