"""A dead letter whose event was applied later is not applied again, however late it is requeued."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from consumer import Consumer, Reject
from consumer.ledger import Ledger, Operations, Selection
from consumer.operations import dead_letters
from consumer.processing.processor import Processor
from outbox.postgres import connections
from outbox.transport import Delivery
from tests.support.ledger_retention import age, aged_id, create_partition, ledger_rows
from tests.support.relay_harness import RelayHarness


@pytest.mark.long
@pytest.mark.parametrize("partitioned", [False, True])
def test_event_is_applied_once(harness: RelayHarness, partitioned: bool) -> None:
    def purge() -> None:
        if partitioned:
            create_partition(harness, 101, 99)
        age(harness, 50)
        ledger, before = Ledger("bank"), datetime.now(UTC) - timedelta(days=10)
        assert bool(ledger.partitions.drop_expired(harness.db, before)) == partitioned
        ledger.cleanup.delete_expired(harness.db, before, 100)

    consumer, applied, broken = Consumer("bank", topics=["bank"]), [], True

    @consumer.on("paid")
    def pay(event, session):
        if broken:
            raise Reject("not yet")
        applied.append(event.id)

    ids = [aged_id(100) for _ in range(3)]
    again, only_dead, ordinary = (
        Delivery("bank", "1-0", {b"id": str(each).encode(), b"type": b"paid", b"data": b"1"}) for each in ids
    )
    engine = connections.engine(harness.database_url, "test")
    processor, operations = Processor(consumer, engine), Operations("bank", "public")
    assert processor.process([again, only_dead]) == ["dead", "dead"]
    purge()
    broken = False
    assert processor.process([again, ordinary]) == ["applied", "applied"]
    purge()
    assert ledger_rows(harness) == 1
    chosen = dead_letters.choose(harness.db, operations, Selection())
    *_, progress = dead_letters.requeue(harness.db, operations, chosen)
    assert (progress.done, progress.kept) == (1, {dead_letters.SkipReason.DONE: 1})
    processor.process(processor.gateway.lease(10, 10)[0])
    assert sorted(applied) == sorted(ids)
    list(dead_letters.discard(harness.db, operations, chosen))
    purge()
    assert ledger_rows(harness) == 0
    engine.dispose()
