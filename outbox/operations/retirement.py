"""Retire an outbox, so that consumers stop reading it and stop keeping ledger rows for it.

The outbox's database does not record a retirement: a relay that starts again undoes it, and nothing is lost.
"""

from __future__ import annotations

from collections.abc import Iterator

from outbox.diagnostics.connections import opened
from outbox.diagnostics.monitoring import STATUS_COUNT_LIMIT
from outbox.errors import SettingsError
from outbox.relay.recovery.lease import RENEW_SECONDS
from outbox.relay.recovery.succession import EXPIRY_SECONDS
from outbox.relay.streams import is_other_outbox
from outbox.settings import RelaySettings
from outbox.store import Connection, Store, groups_by_stream
from outbox.text.counts import format_count
from outbox.transport import Router, is_queue, replay_stream, streams_of, topic_of
from outbox.transport.naming import Namespace, outbox_of
from outbox.transport.types import or_raise


def retire(settings: RelaySettings, name: str | None = None, *, force: bool = False) -> tuple[str | None, list[str]]:
    """Retire an outbox, and return its name and topics. Repeating the call is safe.

    Args:
        name: Default: the outbox in this database. Any other requires `force`, because its events cannot be checked.
        force: Retire it even if events would remain unprocessed.

    Raises:
        SettingsError: Its relay is running, it has unfinished events, or no such outbox is known.
        TransportError: Redis failed.
    """
    with opened(settings) as (store, connection, transport):
        if name is not None and name != transport.namespace.outbox:
            topics = _retire_other(transport, name, force)
            return name or None, topics
        if not force and (unfinished := list(_unfinished(store, connection, transport))):
            raise SettingsError(
                f"the outbox was not retired: {'; '.join(unfinished)}. Stop its producers, and run its relay until "
                "`outbox status` shows nothing unacknowledged. To abandon these events, use --force"
            )
        if _has_relay(store, connection, transport):
            raise SettingsError("the outbox was not retired: its relay would register it again. Stop the relay first")
        topics = _retire_own(store, connection, transport)
        return transport.namespace.outbox, topics


def _retire_own(store: Store, connection: Connection, transport: Router) -> list[str]:
    namespace = transport.namespace
    streams = {head.stream for head in store.batches.heads(connection)}
    streams.update(group.stream for group in store.groups.all(connection))
    identity = store.epochs.identity(connection)
    owners = transport.owners(sorted(streams))
    own = [stream for stream, owner in owners.items() if not is_other_outbox(owner, identity)]
    for stream in own:
        transport.inspect(stream, keep_seconds=0)  # no relay will trim it
    transport.streams.withdraw([stream for stream in own if not namespace.is_named(stream)])
    topics = sorted(set(map(topic_of, own)))
    for topic in topics:
        outbox = outbox_of(namespace.qualify(topic))
        transport.streams.outboxes.retire(outbox or "", topic)
    return topics


def _has_relay(store: Store, connection: Connection, transport: Router) -> bool:
    count = store.status.relay_count(connection)
    if count is None:  # behind a pooler
        return _holds_lease(transport, store.epochs.identity(connection))
    return count > 0


def _holds_lease(transport: Router, identity: str) -> bool:
    now, lease = transport.streams.leases.read(identity)
    if lease is None:
        return False
    seconds = EXPIRY_SECONDS if lease.is_resting else 3 * RENEW_SECONDS
    return now - lease.renewed < 1000 * seconds


def _unfinished(store: Store, connection: Connection, transport: Router) -> Iterator[str]:
    """Describe the events that consumers may still need, according to the progress that the relay has recorded."""
    for topic, (count, _) in store.status.unsealed(connection, STATUS_COUNT_LIMIT).items():
        yield f"{topic} has {format_count(count, 'unpublished event')}"
    for topic in sorted(store.delayed.due_times(connection).first):
        yield f"{topic} has delayed {'jobs' if is_queue(topic) else 'events'}"
    groups = groups_by_stream(store.groups.all(connection))
    for head in store.batches.heads(connection):
        if head.stream not in groups:
            yield f"no consumer has read {head.stream}"
    for group in store.groups.progress(connection):
        if group.events:
            yield f"{group.name} has not acknowledged {format_count(group.events, 'event')} of {group.stream}"
    for (stream, name), seconds in store.groups.backfill_ages(connection).items():
        if seconds is not None:
            yield f"{name} awaits a backfill of {stream}"
    replays: set[str] = set()
    for stream, names in groups.items():
        if not is_queue(stream):
            replays.update(replay_stream(topic_of(stream), name) for name in names)
    for stream in sorted(replays):
        if any(group.pending or group.undelivered for group in transport.inspect(stream).groups):
            yield f"{stream} has unacknowledged replayed events"


def _retire_other(transport: Router, name: str, force: bool) -> list[str]:
    """Retire an outbox without its database. An empty name is the unnamed outbox of each topic that has named ones."""
    transport.select_namespace(Namespace())
    registry = transport.streams.outboxes
    reports = transport.reports.read()
    identity = registry.holder(name) if name else None
    if identity and _holds_lease(transport, identity):
        raise SettingsError(f"outbox {name} was not retired: its relay is running. Stop the relay first")
    retired: set[tuple[str, str]] = set()  # topic and outbox name
    topics: set[str] = set()
    for report in reports.values():
        topics.update(report.topics)
        for absent in report.absent_outboxes or ():
            if (absent.outbox or "") == name:
                retired.add((absent.topic, name))
    unnamed_streams = []
    for topic, reply in registry.read(sorted(topics)).items():
        entries = or_raise(reply)
        if name in entries:
            retired.add((topic, name))
        # A named outbox may have kept unnamed streams. Every lane count uses one of these two.
        for stream, owner in transport.owners([topic, f"{topic}:0"]).items():
            is_own = owner == identity if name else bool(entries)
            if isinstance(owner, str) and is_own and not _holds_lease(transport, owner):
                unnamed_streams += streams_of(topic, transport.info(stream).lanes or 1)
                retired.add((topic, ""))
    if not retired:
        raise SettingsError(f"no consumer reads a stopped outbox named {name!r}")
    if not force:
        raise SettingsError(
            "the outbox is in another database, so its events cannot be checked. Run the command against that "
            "database, or use --force if it no longer exists"
        )
    transport.streams.withdraw(unnamed_streams)
    for topic, outbox in retired:
        registry.retire(outbox, topic)
    return sorted({topic for topic, _ in retired})
