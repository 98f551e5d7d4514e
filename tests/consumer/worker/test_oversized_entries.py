"""Dead letters of oversized entries are truncated."""

from __future__ import annotations

import pytest
import sqlalchemy

from consumer import Order
from consumer.ledger.dead_letters import TRUNCATED_BYTES
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from outbox.transport import Delivery
from tests.support.wallet import TOPIC, Database, deliveries, entry, rename, wallet

APPLIED, DUPLICATE, STALE, IGNORED, DEAD, RETRY, PARKED, LOCKED = Outcome


@pytest.mark.parametrize("fields", [
    {b"a": b"x" * 3_000_000, b"b" * 3_000_000: b"y", b"id": b"no"},
    {b"%d" % number: b"x" * 1000 for number in range(5000)},
    {b"x" * 1_100_000 + b"\x00": b""},
], ids=["huge fields", "many fields", "huge field name"])  # fmt: skip
def test_oversized_entry_is_dead_lettered_truncated(
    fields: dict[bytes, bytes], database: Database, engine: sqlalchemy.Engine
) -> None:
    batch = [Delivery(TOPIC, "1-0", fields), *deliveries(entry(), first=2)]
    assert Processor(wallet(), engine).process(batch) == [DEAD, APPLIED]
    kept, error, truncated = database.one("SELECT fields, error, cut FROM public.dead_letters")
    whole = [part for pair in fields.items() for part in pair]
    assert TRUNCATED_BYTES // 4 < sum(map(len, kept)) <= TRUNCATED_BYTES
    assert all(part.startswith(found) for part, found in zip(whole, kept, strict=False))
    assert truncated
    assert str(sum(map(len, whole))) in error
    assert len(error) < 1200


@pytest.mark.long
def test_normal_entry_is_dead_lettered_in_full(database: Database, engine: sqlalchemy.Engine) -> None:
    fields = {b"a": b"x" * (TRUNCATED_BYTES - 1002), **{b"%03d" % n: b"" for n in range(333)}, b"bc": b""}
    assert sum(len(n) + len(v) for n, v in fields.items()) == TRUNCATED_BYTES
    assert Processor(wallet(), engine).process([Delivery(TOPIC, "1-0", fields)]) == [DEAD]
    kept, truncated = database.one("SELECT fields, cut FROM public.dead_letters")
    assert dict(zip(kept[::2], kept[1::2], strict=True)) == fields
    assert not truncated


@pytest.mark.long
def test_large_event_is_dead_lettered_in_full(
    database: Database, engine: sqlalchemy.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A decodable event is kept up to MAX_EVENT_BYTES, so that it can be requeued."""
    consumer = wallet()
    consumer.on("moved", order=Order.LATEST)(rename)
    batch = deliveries(*(entry("moved", {"name": "x" * 2_000_000}) for _ in range(2)))
    processor = Processor(consumer, engine)
    assert processor.process(batch[:1]) == [DEAD]
    monkeypatch.setattr("consumer.ledger.dead_letters.MAX_EVENT_BYTES", 1_000_000)
    assert processor.process(batch[1:]) == [DEAD]
    (whole, first), (cut, second) = database.all("SELECT cut, error FROM public.dead_letters ORDER BY id")
    assert (whole, cut) == (False, True)
    size = str(sum(len(name) + len(value) for name, value in batch[1].fields.items()))
    assert [size in error for error in (first, second)] == [False, True]
    assert database.all("SELECT fields FROM public.dead_letters ORDER BY id")[0][1::2] == [*batch[0].fields.values()]
