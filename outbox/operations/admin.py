"""Dropping a consumer group and starting a new epoch."""

from __future__ import annotations

import time
from contextlib import suppress

from outbox.errors import SettingsError, StreamUnusable, TransportError
from outbox.operations.connections import opened
from outbox.operations.consumer_status import count_workers
from outbox.operations.stream_status import STATUS_COUNT_LIMIT
from outbox.relay.lease import force_acquire
from outbox.relay.registration import assign_name
from outbox.settings import RelaySettings
from outbox.transport import Router, streams_of, topic_of
from outbox.transport.reports import ConsumerStatus

_DROP_ATTEMPTS, _DROP_DELAY_SECONDS = 20, 0.25
#: A group that polled within this period is active. Consumers poll at least every 30 seconds.
_ACTIVE_SECONDS = 60.0


def drop_group(settings: RelaySettings, name: str, *, force: bool = False) -> list[str]:
    """Drop a group from PostgreSQL and Redis, so that no events are retained for it. Return its streams.

    Args:
        force: Drop an active group too. Its consumer recreates it immediately, but loses its unacknowledged events.

    Raises:
        SettingsError: The group does not exist, has running workers, or polled within the last minute.
        TransportError: Redis failed. Call again to finish dropping the group.
    """
    streams: set[str] = set()
    with opened(settings) as (store, connection, transport):
        # Try every stream: relays may not have seen the group yet, and they do not persist invalid names.
        candidates = {head.stream for head in store.batches.heads(connection)}
        candidates |= {group.stream for group in store.groups.all(connection) if group.name == name}
        if not force:
            _require_inactive(transport, name, sorted(candidates))
        # First, because the relay of a named outbox declares a group for each report.
        reported = transport.reports is not None and transport.reports.delete(name)
        for _ in range(_DROP_ATTEMPTS):
            candidates |= {group.stream for group in store.groups.all(connection) if group.name == name}
            found = {stream for stream in sorted(candidates) if transport.drop_group(name, stream)}
            found.update(store.groups.drop(connection, name))
            if not found:
                break
            streams |= found
            candidates = found
            time.sleep(_DROP_DELAY_SECONDS)  # a relay that has just seen the group may register it again
    if not streams and not reported:
        raise SettingsError(f"group {name!r} does not exist; `outbox status` lists the groups")
    return sorted(streams)


def _require_inactive(transport: Router, name: str, streams: list[str]) -> None:
    # A worker does not poll while it is paused, backfills or runs a slow handler.
    if count_workers(transport, [ConsumerStatus(name, [topic_of(stream) for stream in streams])]).get(name):
        raise SettingsError(
            f"group {name!r} is active: its workers are running, and would lose its unacknowledged events. "
            "Stop the consumer, or use --force"
        )
    for stream in streams:
        with suppress(StreamUnusable):
            for group in transport.inspect(stream).groups:
                if group.name == name and group.idle_seconds is not None and group.idle_seconds < _ACTIVE_SECONDS:
                    raise SettingsError(
                        f"group {name!r} is active: it polled stream {stream} {group.idle_seconds:.0f} s ago and "
                        "would lose its unacknowledged events. Stop the consumer and retry in a minute, or use "
                        "--force"
                    )


def new_epoch(settings: RelaySettings) -> int:
    """Make this database the active publisher and return its new epoch. Other databases' relays stop publishing.

    Raises:
        TransportError: A stream cannot be inspected.
    """
    with opened(settings) as (store, connection, transport):
        if name := transport.namespace.outbox:
            transport.streams.outboxes.claim(name, store.epochs.identity(connection), force=True)
        elif settings.name:
            transport.select_namespace(assign_name(store, connection, transport, settings.name, force=True))
        streams = {head.stream for head in store.batches.heads(connection)}
        for topic in store.status.unsealed(connection, STATUS_COUNT_LIMIT):
            streams.update(streams_of(topic, settings.lanes.get(topic, 1)))
        epochs = [store.epochs.current(connection)]
        for found in transport.markers(sorted(streams)).values() if streams else ():
            if isinstance(found, TransportError):
                raise found
            epochs.append(found.epoch if found else 0)
        store.epochs.open(connection, max(epochs) + 1)
        transport.own(sorted(streams), store.epochs.identity(connection))
        force_acquire(store, connection, transport)
        return max(epochs) + 1
