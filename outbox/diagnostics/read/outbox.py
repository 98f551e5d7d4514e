"""Read the outbox tables."""

from __future__ import annotations

from outbox.diagnostics.connections import Site
from outbox.diagnostics.facts import OutboxFacts
from outbox.store import groups_by_stream, moves
from outbox.store.recorded_tables import recorded_tables


def read_outbox(site: Site, count_limit: int) -> OutboxFacts:
    """Return the outbox's facts, with up to `count_limit` unsealed events."""
    store = site.store
    connection = site.connection
    if store is None:
        return OutboxFacts()
    with site.timeout():
        newest = store.batches.newest(connection)
        heads = store.batches.heads(connection)
    with site.timeout():
        unsealed = store.status.unsealed(connection, count_limit)
    with site.timeout():
        return OutboxFacts(
            identity=store.epochs.identity(connection),
            namespace=site.transport.namespace,
            epoch=store.epochs.current(connection),
            batch=newest.seq if newest else 0,
            relays=store.status.relay_count(connection),
            is_moved=moves.locate(connection, store.schema).moved,
            heads=heads,
            unsealed=unsealed,
            groups=groups_by_stream(store.groups.all(connection)),
            still_seconds=store.groups.ages(connection),
            backfill_seconds=store.groups.backfill_ages(connection),
            pauses=store.pauses.all(connection),
            tables=recorded_tables(connection, store.schema),
        )
