"""Checks of the outbox tables, retention, consumer groups and publishing."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from outbox.diagnostics.facts import OutboxFacts, is_server_error, relay_position
from outbox.diagnostics.findings import Finding, error, ok, split_remedy, warning
from outbox.diagnostics.judge.verdicts import group_missing, relay_problem, unread_topics
from outbox.diagnostics.read.outbox import read_publishing
from outbox.doctor.findings import Limits
from outbox.doctor.postgres_checks import check_partition_privileges, check_purge_privileges, partitions
from outbox.doctor.redis_checks import stream_unusable
from outbox.errors import OtherOutbox, SettingsError, StreamUnusable, TransportError
from outbox.extension import consumer_extension
from outbox.postgres.partitioned_table import MOVED_ROWS
from outbox.postgres.roles import DELAYING, MAINTENANCE, missing_privileges
from outbox.relay.recovery.lease import Candidate
from outbox.relay.registration import name_taken, propose_namespace
from outbox.relay.streams import check_marker_owners, stale_reason
from outbox.settings import RelaySettings
from outbox.store import Connection, DatabaseFacts, GroupProgress, Store, StreamHead, read_only_transaction
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.transport import Marker, StreamInfo, StreamState, streams_of, topic_of
from outbox.transport.router import Router

#: Maximum number of unsealed events scanned for their topics.
_MAX_UNSEALED: Final = 10_000


@dataclass(slots=True)
class DatabaseState:
    """PostgreSQL state needed by the Redis checks. `outbox` has only the facts of `read_publishing`."""

    facts: DatabaseFacts | None = None
    progress: Sequence[GroupProgress] = ()
    outbox: OutboxFacts = field(default_factory=OutboxFacts)
    candidate: Candidate | None = None

    @property
    def streams(self) -> list[str]:
        return [head.stream for head in self.outbox.heads]


def check_outbox(
    connection: Connection, store: Store, settings: RelaySettings, known: DatabaseState
) -> Iterator[Finding]:
    yield check_purge_privileges(connection, settings.schema_name, MAINTENANCE)
    yield _delay_privileges(connection, settings.schema_name)
    yield check_partition_privileges(connection, settings.schema_name, "outbox")
    yield from _partitions(connection, store, settings)
    known.candidate = Candidate.read(store, connection)
    with read_only_transaction(connection):
        known.progress = store.groups.progress(connection)
        known.outbox = read_publishing(store, connection, _MAX_UNSEALED)
    yield from _lanes(known.outbox.heads, settings)


def _delay_privileges(connection: Connection, schema: str) -> Finding:
    with read_only_transaction(connection):
        missing = missing_privileges(connection, schema, DELAYING)
    if not missing:
        return ok("delay-rights", "this role can publish delayed events")
    return warning(
        "delay-rights",
        f"this role lacks {', '.join(missing)}: delayed events are not published, and long-delayed jobs block cleanup",
        f"Grant these privileges in schema {schema}.",
    )


def check_name(connection: Connection, store: Store, router: Router, settings: RelaySettings) -> Iterator[Finding]:
    """Check the outbox's name, and make `router` address the streams that a relay would use."""
    router.select_namespace(store.names.namespace(connection))
    try:
        name = store.names.namespace(connection, settings.name).outbox or settings.name
    except SettingsError as failure:
        yield error("outbox-name", *split_remedy(str(failure)))
        return
    if not name:
        return
    with suppress(StreamUnusable):  # the checks of permissions and streams report it
        if not router.namespace.outbox:
            router.select_namespace(propose_namespace(store, connection, router, name))
        if router.streams.outboxes.holder(name) in (None, store.epochs.identity(connection)):
            yield ok("outbox-name", f"no other database has this outbox's name, {name}")
        else:
            yield error("outbox-name", *split_remedy(str(name_taken(name))))


def check_retention(
    connection: Connection, settings: RelaySettings, topics: set[str], consumer_schema: str
) -> Iterator[Finding]:
    """Check that ledger retention covers the period in which an event can be redelivered."""
    stream_seconds = math.ceil(settings.stream_keep_seconds)
    needed = StreamInfo(None, settings.retention_seconds, None, stream_seconds).remember_seconds or 0
    with read_only_transaction(connection):
        ledgers = [
            found
            for found in consumer_extension().subscriptions(connection, consumer_schema) or ()
            if found[1] in topics
        ]
    what = (
        f"events are retained for {format_duration(settings.retention_seconds)} (OUTBOX_RETENTION_SECONDS) and stay "
        f"in streams for {format_duration(stream_seconds)} (OUTBOX_STREAM_KEEP_SECONDS): ledger retention must be at "
        f"least {math.ceil(needed / 86400)} days (CONSUMER_LEDGER_RETENTION_DAYS)"
    )
    short = [(consumer, seconds) for consumer, _, seconds in ledgers if seconds < needed]
    for consumer, seconds in dict.fromkeys(short):
        yield error(
            "retention",
            f"{what}, but is {format_duration(seconds)} for consumer {consumer}: the consumer stops, because a "
            "redelivered event could be applied twice",
            "Raise the ledger retention first, or lower the other two settings. If the consumer is decommissioned, "
            f"run outbox drop-group {consumer}, then consumer forget {consumer}.",
        )
    if not short:
        consumers = len({consumer for consumer, _, _ in ledgers})
        yield ok(
            "retention",
            f"{what}; verified for {format_count(consumers, 'consumer')} in this database" if consumers else what,
        )


def _partitions(connection: Connection, store: Store, settings: RelaySettings) -> Iterator[Finding]:
    limit = MOVED_ROWS + 1
    with read_only_transaction(connection):
        ahead, (_, newest) = store.partitions.positions_ahead(connection), store.events.positions(connection)
        in_default = store.partitions.rows_in_default(connection, limit)
        present = store.partitions.all(connection)
    yield from partitions(present, settings.schema_name, "outbox")
    if not newest:
        yield ok("partitions-ahead", "the outbox is empty; the relay creates partitions as needed")
    elif ahead < settings.partition_rows:
        yield warning(
            "partitions-ahead",
            f"the outbox partitions have capacity for {format_count(max(ahead, 0), 'more event')}",
            "Start a relay, which creates partitions every few seconds. If one is running, check its log and the "
            "partition-rights finding.",
        )
    else:
        yield ok("partitions-ahead", f"the outbox partitions have capacity for {format_count(ahead, 'more event')}")
    if in_default:
        shown = f"more than {MOVED_ROWS}" if in_default == limit else str(in_default)
        yield warning(
            "default-partition",
            f"{shown} events are in outbox_default",
            "No events are lost. The relay moves up to 10,000 rows into each partition that it creates. Larger "
            "ranges are deleted row by row after OUTBOX_RETENTION_SECONDS. Check the partitions-ahead finding.",
        )
    elif in_default is not None:
        yield ok("default-partition", "outbox_default is empty")


def _lanes(heads: Sequence[StreamHead], settings: RelaySettings) -> Iterator[Finding]:
    lanes = {topic_of(head.stream): head.lanes for head in sorted(heads, key=lambda head: head.seq)}
    mismatched = {topic: count for topic, count in lanes.items() if count != settings.lanes.get(topic, 1)}
    for topic, count in mismatched.items():
        yield error(
            "lanes",
            f"topic {topic} has {format_count(count, 'lane')}, but OUTBOX_LANES specifies "
            f"{settings.lanes.get(topic, 1)}: the relay will not start",
            "Restore OUTBOX_LANES for the relay and consumers. To change the number of lanes, use a new topic.",
        )
    if not mismatched:
        yield ok("lanes", f"OUTBOX_LANES matches the {format_count(len(lanes), 'published topic')}")


def check_groups(router: Router, progress: Sequence[GroupProgress], limits: Limits) -> Iterator[Finding]:
    """Check for missing or inactive groups, whose unacknowledged events block trimming."""
    healthy = 0
    for group in progress:
        try:
            found = router.has_group(group.name, group.stream)
        except StreamUnusable as failure:
            yield stream_unusable(group.stream, failure)
            continue
        backlog = format_count(group.events, "unacknowledged event")
        if not found:
            do = (
                f"Start the consumer to recreate the group. It has {backlog}, and the stream cannot be trimmed. If it "
                f"no longer reads the topic, run `outbox drop-group {group.name} --topic {topic_of(group.stream)}`."
            )
            yield group_missing(group.name, group.stream, do)
        elif group.events and group.silent_seconds >= limits.silent_seconds:
            yield warning(
                "group-silent",
                f"group {group.name} has made no progress on stream {group.stream} for "
                f"{format_duration(group.silent_seconds)}; {backlog} cannot be trimmed",
                "To see whether the consumer is paused, failing or absent, and what to do, run `outbox status`.",
            )
        else:
            healthy += 1
    if healthy == len(progress):
        yield ok(
            "groups",
            f"{format_count(healthy, 'consumer group')} checked; none is missing or stalled"
            if healthy
            else "no consumer groups are registered yet",
        )


def check_publishing(router: Router, known: DatabaseState, settings: RelaySettings) -> Iterator[Finding]:
    """Check that recorded events are published and that their topics have consumers."""
    outbox = known.outbox
    topics = {*outbox.unsealed, *outbox.recorded_topics}
    streams = {stream for topic in topics for stream in streams_of(topic, settings.lanes.get(topic, 1))}
    streams.update(head.stream for head in outbox.heads)
    markers = check_marker_owners(router, outbox.identity, router.markers(sorted(streams)))
    for stream, found in markers.items():
        if isinstance(found, OtherOutbox):
            yield stream_unusable(stream, found)
    has_backlog = outbox.unsealed or any(_is_unpublished(head, markers[head.stream], outbox) for head in outbox.heads)
    refusal = known.candidate.refusal(router) if known.candidate else None
    if problem := relay_problem(
        stale=refusal or stale_reason(markers, outbox.epoch or 0),
        is_moved=outbox.is_moved,
        relays=outbox.relays,
        backlog="there are unpublished events" if has_backlog else "",
        is_relay_expected=False,
    ):
        yield problem
    elif outbox.relays is not None:
        connected = f"{format_count(outbox.relays, 'relay')} connected"
        yield ok("relay-missing", connected if has_backlog else f"{connected}, no unpublished events")
    yield from _unread(router, [stream for stream, found in markers.items() if isinstance(found, Marker)], outbox)


def _is_unpublished(head: StreamHead, marker: Marker | TransportError | None, outbox: OutboxFacts) -> bool:
    """Return whether Redis is known to lack sealed events."""
    return not is_server_error(marker) and relay_position(marker, outbox.groups.get(head.stream, {})) < head.seq


def _unread(router: Router, streams: Sequence[str], outbox: OutboxFacts) -> list[Finding]:
    states = [(topic_of(name), state) for name, state in router.look(streams).items() if isinstance(state, StreamState)]
    published = {topic for topic, state in states if state.length}
    subscribed = {topic for topic, state in states if state.groups} | set(map(topic_of, outbox.groups))
    findings = list(unread_topics(published, subscribed))
    return findings or [ok("topic-unread", "every topic with events has a consumer")]
