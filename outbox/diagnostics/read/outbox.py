"""Read the outbox tables."""

from __future__ import annotations

from dataclasses import replace

from outbox.diagnostics.connections import Site
from outbox.diagnostics.facts import OutboxFacts
from outbox.store import Connection, Store, groups_by_stream, moves
from outbox.store.recorded_tables import recorded_tables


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
        return replace(
            publishing,
            namespace=site.transport.namespace,
            batch=newest.seq if newest else 0,
            still_seconds=store.groups.ages(connection),
            backfill_seconds=store.groups.backfill_ages(connection),
            pauses=store.pauses.all(connection),
        )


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
