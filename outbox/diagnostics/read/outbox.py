"""Read the outbox tables."""

from __future__ import annotations

from dataclasses import replace

from outbox.diagnostics.connections import Site
from outbox.diagnostics.facts import OutboxFacts
from outbox.envelope import is_queue
from outbox.postgres.roles import DELAYING, missing_privileges
from outbox.postgres.schema import is_readable
from outbox.store import Connection, Store, groups_by_stream, moves
from outbox.store.recorded_tables import recorded_tables
from outbox.store.status import DelayedCount

#: Lower than the limit for a backlog, because a healthy site can have millions of delayed events.
_DELAYED_COUNT_LIMIT = 2_000


def read_outbox(site: Site, count_limit: int) -> OutboxFacts:
    """Return the outbox's facts, with up to `count_limit` unsealed events."""
    store = site.store
    connection = site.connection
    if store is None:
        return OutboxFacts()
    with site.timeout():
        newest = store.batches.newest(connection)
    with site.timeout():
        publishing = read_publishing(store, connection, count_limit)
    with site.timeout():
        delayed_events = _read_delayed_events(store, connection, min(count_limit, _DELAYED_COUNT_LIMIT))
    relay_lacks = {}
    if publishing.relays and any(each.due for each in (delayed_events or {}).values()):
        with site.timeout():
            relay_lacks = _read_relay_lacks(store, connection)
    with site.timeout():
        return replace(
            publishing,
            delayed_events=delayed_events,
            relay_lacks=relay_lacks,
            namespace=site.transport.namespace,
            batch=newest.seq if newest else 0,
            still_seconds=store.groups.ages(connection),
            backfill_seconds=store.groups.backfill_ages(connection),
            pauses=store.pauses.all(connection),
        )


def _read_delayed_events(store: Store, connection: Connection, count_limit: int) -> dict[str, DelayedCount] | None:
    if not is_readable(connection, store.schema, "outbox_delayed"):
        return None
    topics = [topic for topic in store.delayed.due_times(connection).first if not is_queue(topic)]
    return store.status.delayed(connection, topics, count_limit)


def _read_relay_lacks(store: Store, connection: Connection) -> dict[str, list[str]]:
    lacks = {}
    for login in store.status.relay_logins(connection):
        if missing := missing_privileges(connection, store.schema, DELAYING, login):
            lacks[login] = missing
    return lacks


def read_publishing(store: Store, connection: Connection, count_limit: int) -> OutboxFacts:
    """Return the part of `read_outbox` that the doctor needs too. The other facts have their defaults."""
    return OutboxFacts(
        heads=store.batches.heads(connection),
        unsealed=store.status.unsealed(connection, count_limit),
        identity=store.epochs.identity(connection),
        epoch=store.epochs.current(connection),
        relays=store.status.relay_count(connection),
        is_moved=moves.locate(connection, store.schema).moved,
        groups=groups_by_stream(store.groups.all(connection)),
        tables=recorded_tables(connection, store.schema),
    )
