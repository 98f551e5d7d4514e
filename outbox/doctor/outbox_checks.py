"""Checks of the outbox tables, retention, consumer groups and publishing."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from outbox.doctor.findings import Finding, Limits, error, ok, split_remedy, warning
from outbox.doctor.postgres_checks import partition_rights, partitions, upkeep_rights
from outbox.doctor.redis_checks import stream_unusable
from outbox.errors import OtherOutbox, StreamUnusable
from outbox.extension import consumer_extension
from outbox.postgres.partitions import MOVED_ROWS
from outbox.postgres.roles import UPKEEP
from outbox.relay.streams import own_markers, stale
from outbox.settings import RelaySettings
from outbox.store import (
    Connection,
    DatabaseFacts,
    GroupProgress,
    Store,
    StreamHead,
    moves,
    reading,
)
from outbox.text.formatting import format_duration
from outbox.transport.base import Marker, StreamInfo, StreamState, streams_of, topic_of
from outbox.transport.router import Router

#: Maximum number of unsealed events scanned for their topics.
_MAX_UNSEALED: Final = 10_000


@dataclass(slots=True)
class OutboxFacts:
    """PostgreSQL state needed by the Redis checks."""

    facts: DatabaseFacts | None = None
    streams: Sequence[str] = ()
    progress: Sequence[GroupProgress] = ()
    published: PublishingState | None = None


@dataclass(frozen=True, slots=True)
class PublishingState:
    """The publishing state according to PostgreSQL.

    Attributes:
        outbox: See `Store.identity`.
        unsealed: Topics with unsealed events.
        relays: See `Store.relays`.
        moved: See `outbox.store.moves.Location.moved`.
    """

    outbox: str
    epoch: int
    heads: Sequence[StreamHead]
    unsealed: Collection[str]
    relays: int | None
    moved: bool


def check_outbox(
    connection: Connection, store: Store, settings: RelaySettings, known: OutboxFacts
) -> Iterator[Finding]:
    yield upkeep_rights(connection, settings.schema_name, UPKEEP)
    yield partition_rights(connection, settings.schema_name, "outbox")
    yield from _partitions(connection, store, settings)
    with reading(connection):
        heads, known.progress = store.heads(connection), store.progress(connection)
        known.published = PublishingState(
            store.identity(connection),
            store.epoch(connection),
            heads,
            store.unsealed(connection, _MAX_UNSEALED),
            store.relays(connection),
            moves.locate(connection, store.schema).moved,
        )
    known.streams = [head.stream for head in heads]
    yield from _lanes(heads, settings)


def check_retention(
    connection: Connection, store: Store, settings: RelaySettings, topics: set[str], consumer_schema: str
) -> Iterator[Finding]:
    """Check that ledger retention covers the period in which an event can be redelivered."""
    stream_seconds = math.ceil(settings.stream_keep_seconds)
    needed = StreamInfo(None, settings.retention_seconds, None, stream_seconds).remember_seconds or 0
    with reading(connection):
        ledgers = [
            found
            for found in consumer_extension().subscriptions(connection, consumer_schema) or ()
            if found[1] in topics
        ]
    what = (
        f"events are kept for {format_duration(settings.retention_seconds)} (OUTBOX_RETENTION_SECONDS) and stay in streams for "
        f"{format_duration(stream_seconds)} (OUTBOX_STREAM_KEEP_SECONDS): ledgers must remember for {math.ceil(needed / 86_400)} days "
        "(CONSUMER_LEDGER_RETENTION_DAYS)"
    )
    short = [(consumer, seconds) for consumer, _, seconds in ledgers if seconds < needed]
    for consumer, seconds in dict.fromkeys(short):
        yield error(
            "retention",
            f"{what}, that of consumer {consumer} does for {format_duration(seconds)}: an event that comes again could be "
            "applied again, and the consumer stops",
            "Let it remember for longer first, or lower the other two. If it is gone for good: outbox drop-group "
            f"{consumer}, then consumer forget {consumer}.",
        )
    if not short:
        seen = len({consumer for consumer, _, _ in ledgers})
        yield ok("retention", f"{what}; those of {seen} consumers in this database do" if seen else what)


def _partitions(connection: Connection, store: Store, settings: RelaySettings) -> Iterator[Finding]:
    most = MOVED_ROWS + 1
    with reading(connection):
        ahead, (_, newest) = store.positions_ahead(connection), store.positions(connection)
        held = store.rows_in_default(connection, most)
        present = store.partitions(connection)
    yield from partitions(present, settings.schema_name, "outbox")
    if not newest:
        yield ok("partitions-ahead", "the outbox is empty; the relay makes partitions for what comes")
    elif ahead < settings.partition_rows:
        yield warning(
            "partitions-ahead",
            f"partitions of the outbox reach {max(ahead, 0)} events ahead",
            "Start a relay, which makes them every few seconds; if one runs, see its log and partition-rights.",
        )
    else:
        yield ok("partitions-ahead", f"partitions of the outbox reach {ahead} events ahead")
    if held:
        shown = f"more than {MOVED_ROWS}" if held == most else str(held)
        yield warning(
            "default-partition",
            f"{shown} events are in outbox_default",
            "Nothing is lost. The relay moves up to 10,000 of a range when it makes their partition; more are removed row "
            "by row once they are older than OUTBOX_RETENTION_SECONDS. See that partitions are made ahead.",
        )
    elif held is not None:
        yield ok("default-partition", "outbox_default is empty")


def _lanes(heads: Sequence[StreamHead], settings: RelaySettings) -> Iterator[Finding]:
    lanes = {topic_of(head.stream): head.lanes for head in sorted(heads, key=lambda head: head.seq)}
    wrong = {topic: count for topic, count in lanes.items() if count != settings.lanes.get(topic, 1)}
    for topic, count in wrong.items():
        yield error(
            "lanes",
            f"topic {topic} is spread over {count} lanes, OUTBOX_LANES says {settings.lanes.get(topic, 1)}: no "
            "relay starts with that",
            "Set OUTBOX_LANES as it was, for relay and consumers; for other lanes use a new topic.",
        )
    if not wrong:
        yield ok("lanes", f"OUTBOX_LANES agrees with the {len(lanes)} topics published so far")


def check_groups(router: Router, progress: Sequence[GroupProgress], limits: Limits) -> Iterator[Finding]:
    """Check for missing or inactive groups, whose unacknowledged events block trimming."""
    healthy = 0
    for group in progress:
        try:
            found = router.has_group(group.name, group.stream)
        except StreamUnusable as failure:
            yield stream_unusable(group.stream, failure)
            continue
        if not found:
            yield warning(
                "group-missing",
                f"group {group.name} of stream {group.stream} is not in Redis, and {group.events} events "
                "wait for it; nothing is trimmed meanwhile",
                "Start the consumer, which makes it again; `outbox drop-group` if the consumer is gone for good.",
            )
        elif group.events and group.silent_seconds >= limits.silent_seconds:
            yield warning(
                "group-silent",
                f"group {group.name} has acknowledged nothing of stream {group.stream} for "
                f"{format_duration(group.silent_seconds)}, and {group.events} events wait for it; they are not trimmed",
                "See that the consumer runs and look into its log; `outbox drop-group` if it is gone for good.",
            )
        else:
            healthy += 1
    if healthy == len(progress):
        yield ok(
            "groups", f"{healthy} groups of streams are there and go on" if healthy else "no group has been seen yet"
        )


def check_publishing(
    router: Router, known: PublishingState, groups: Sequence[GroupProgress], settings: RelaySettings
) -> Iterator[Finding]:
    """Check that recorded events are published and that their topics have consumers."""
    newest = {head.stream: head.seq for head in known.heads}
    upcoming = {stream for topic in known.unsealed for stream in streams_of(topic, settings.lanes.get(topic, 1))}
    markers = own_markers(router, known.outbox, router.markers(sorted({*newest, *upcoming})))
    for stream, found in markers.items():
        if isinstance(found, OtherOutbox):
            yield stream_unusable(stream, found)
    waits = known.unsealed or any(
        found is None or (isinstance(found, Marker) and found.seq < newest[stream])
        for stream, found in markers.items()
        if stream in newest
    )
    if why := stale(markers, known.epoch):
        yield error("stale-relay", *split_remedy(why))
    elif known.moved:
        yield warning("relay-missing", *split_remedy(moves.NOT_ADOPTED))
    elif known.relays == 0 and waits:
        yield warning(
            "relay-missing", "events wait to be published, and no relay is connected", "Start one: outbox relay"
        )
    elif known.relays is not None:
        yield ok(
            "relay-missing", f"{known.relays} relays are connected{'' if waits else ', and nothing waits for one'}"
        )
    unread = _unread(router, [stream for stream, found in markers.items() if isinstance(found, Marker)])
    unread = unread - {topic_of(group.stream) for group in groups}  # group-missing covers these
    for topic in sorted(unread):
        yield warning(
            "topic-unread",
            f"nobody reads topic {topic}, which has events: no consumer has ever asked for them",
            "Start its consumer; if there is one, compare the names of the topic on both sides, letter by letter.",
        )
    if not unread:
        yield ok("topic-unread", "every topic with events has a consumer")


def _unread(router: Router, streams: Sequence[str]) -> set[str]:
    """Return the topics that have no consumer group on any of these streams."""
    groups: dict[str, int] = {}
    for stream, state in router.look(streams).items():
        if isinstance(state, StreamState):
            groups[topic_of(stream)] = groups.get(topic_of(stream), 0) + len(state.groups)
    return {topic for topic, number in groups.items() if not number}
