"""Dropping a consumer group, starting a new epoch, and taking over the streams of a dropped database."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress

from outbox.diagnostics.connections import opened
from outbox.diagnostics.judge.consumers import count_workers
from outbox.diagnostics.monitoring import STATUS_COUNT_LIMIT
from outbox.diagnostics.read.redis import count_checkpoint_workers, read_workers
from outbox.errors import AccessDenied, SettingsError, TransportError, WrongKeyType
from outbox.relay.recovery.lease import RENEW_SECONDS, force_acquire, refusal_reason
from outbox.relay.recovery.predecessors import PREDECESSORS, Owner, classify_owners, database_recreated
from outbox.relay.registration import assign_name
from outbox.settings import RelaySettings
from outbox.store import Connection, Store
from outbox.store.recorded_tables import recorded_topics
from outbox.transport import Router, streams_of, topic_of
from outbox.transport.reports import ConsumerStatus
from outbox.transport.types import or_raise

_DROP_ATTEMPTS, _DROP_DELAY_SECONDS = 20, 0.25
#: A group that polled within this period is active. Consumers poll at least every 30 seconds.
_ACTIVE_SECONDS = 60.0


def drop_group(settings: RelaySettings, name: str, *, force: bool = False, topic: str | None = None) -> list[str]:
    """Drop a group from PostgreSQL and Redis, so that no events are retained for it. Return its streams.

    If its consumer returns, it requests the events that it has missed from the outbox.

    Args:
        force: Drop an active group too. Its consumer recreates it immediately.
        topic: Drop the group from this topic only, or from a queue given as ``queue/NAME``.

    Raises:
        SettingsError: The group does not exist, has running workers, or polled within the last minute.
        TransportError: Redis failed. Call again to finish dropping the group.
    """
    streams: set[str] = set()
    with opened(settings) as (store, connection, transport):
        # Try every stream: relays may not have seen the group yet, and they do not persist invalid names.
        known = {head.stream for head in store.batches.heads(connection)}
        known |= {group.stream for group in store.groups.all(connection) if group.name == name}
        candidates = {stream for stream in known if topic in (None, topic_of(stream))}
        if topic is not None and not candidates:  # the consumer creates its group before anything is published
            candidates = set(streams_of(topic, settings.lanes.get(topic, 1)))
        if not force:
            _require_inactive(transport, name, sorted(candidates))
        # First, because the relay of a named outbox declares a group for each report.
        reported = _withdraw_report(transport, name, topic)
        for _ in range(_DROP_ATTEMPTS):
            found = {stream for stream in sorted(candidates) if transport.drop_group(name, stream)}
            found.update(store.groups.drop(connection, name, topic))
            if not found:
                break
            streams |= found
            candidates = found
            time.sleep(_DROP_DELAY_SECONDS)  # a relay that has just seen the group may register it again
    if not streams and not reported:
        where = "" if topic is None else f" in topic {topic!r}"
        raise SettingsError(f"group {name!r} does not exist{where}; `outbox status` lists the groups")
    return sorted(streams)


def _withdraw_report(transport: Router, name: str, topic: str | None) -> bool:
    """Remove one topic or all from a consumer's report, and return whether the report changed."""
    if topic is not None:
        report = transport.reports.read().get(name)
        if report is None or topic not in report.topics:
            return False
        if len(report.topics) > 1:  # the status still needs the failures of the other topics
            transport.reports.remove_topic(name, topic)
            return True
    return transport.reports.delete(name)


def _require_inactive(transport: Router, name: str, streams: list[str]) -> None:
    # A worker does not poll while it is paused, backfills or runs a slow handler.
    consumer = ConsumerStatus(name, [topic_of(stream) for stream in streams])
    if count_workers(consumer, count_checkpoint_workers(transport, [consumer]), read_workers(transport)):
        raise SettingsError(
            f"group {name!r} is active: its workers are running, and would recreate it. "
            "Stop the consumer, name a topic that it no longer reads with --topic, or use --force"
        )
    for stream in streams:
        with suppress(AccessDenied, WrongKeyType):
            for group in transport.inspect(stream).groups:
                if group.name == name and group.idle_seconds is not None and group.idle_seconds < _ACTIVE_SECONDS:
                    raise SettingsError(
                        f"group {name!r} is active: it polled stream {stream} {group.idle_seconds:.0f} s ago. "
                        "Stop the consumer or remove the topic from it, and retry in a minute, or use --force"
                    )


def new_epoch(settings: RelaySettings) -> int:
    """Make this database the active publisher and return its new epoch. Other databases' relays stop publishing.

    If the database was recreated, also take over the streams of its predecessor that it has not used yet.

    Raises:
        TransportError: A stream cannot be inspected.
    """
    with opened(settings) as (store, connection, transport):
        if name := transport.namespace.outbox:
            transport.streams.outboxes.claim(name, store.epochs.identity(connection), force=True)
        elif settings.name:
            transport.select_namespace(assign_name(store, connection, transport, settings.name, force=True))
        used, owners = _survey(store, connection, transport, settings)
        inherited = {stream for stream, owner in owners.items() if owner in PREDECESSORS}
        epoch = _take_streams(store, connection, transport, sorted(used | inherited))
        force_acquire(store, connection, transport)
        return epoch


def inherit_streams(settings: RelaySettings, queues: Collection[str] = (), *, is_embedded: bool = False) -> list[str]:
    """In development, take over the streams of a database that was dropped and recreated. Return their names.

    Args:
        queues: Streams to which this outbox is known to publish, even if it has no jobs for them yet.
        is_embedded: The caller has started both servers, so the predecessor cannot be on another one.

    Raises:
        SettingsError: A stream that this outbox uses belongs to a database that may still exist. Nothing was changed.
    """
    with opened(settings) as (store, connection, transport):
        if settings.name or refusal_reason(store, connection, transport):  # the relay reports a taken name or a copy
            return []
        used, owners = _survey(store, connection, transport, settings, queues)
        accepted = PREDECESSORS if is_embedded else ("dropped",)
        gone = sorted(stream for stream, owner in owners.items() if owner in accepted)
        if stream := min(used.intersection(owners).difference(gone), default=None):
            if owners[stream] == "silent":
                raise database_recreated(stream)
            raise SettingsError(
                f"another database publishes to stream {stream}. Give this one its own REDIS_URL or OUTBOX_KEY_PREFIX"
            )
        if gone:
            _take_streams(store, connection, transport, gone)
        return gone


def _survey(
    store: Store, connection: Connection, transport: Router, settings: RelaySettings, queues: Collection[str] = ()
) -> tuple[set[str], dict[str, Owner]]:
    """Return the streams that this outbox uses, and the owners of other outboxes' streams. May wait for a lease."""

    def streams(topics: Collection[str]) -> set[str]:
        return {stream for topic in topics for stream in streams_of(topic, settings.lanes.get(topic, 1))}

    used = {head.stream for head in store.batches.heads(connection)}
    used |= streams([*store.status.unsealed(connection, STATUS_COUNT_LIMIT), *queues])
    used |= streams(recorded_topics(connection, store.schema))
    known = set(used)
    with suppress(TransportError):  # the scan also needs the cluster nodes that this outbox does not use
        known |= streams(transport.streams.scan_topics() or ())
    while "undecided" in (owners := classify_owners(store, connection, transport, known)).values():
        time.sleep(RENEW_SECONDS)
    return used, owners


def _take_streams(store: Store, connection: Connection, transport: Router, streams: list[str]) -> int:
    """Open an epoch that is later than those of the streams, become their owner, and return the epoch."""
    epochs = [store.epochs.current(connection)]
    for reply in transport.markers(streams).values():
        found = or_raise(reply)
        epochs.append(found.epoch if found else 0)
    store.epochs.open(connection, max(epochs) + 1)
    transport.own(streams, store.epochs.identity(connection))
    return max(epochs) + 1
