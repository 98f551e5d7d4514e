"""Payloads are preserved and never executed, from the stream to a dead letter and back."""

from __future__ import annotations

import base64
import hashlib
import json
import pickle
import uuid
from collections import Counter
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from tests.consumer.operations.shop import NAME, Shop
from tests.consumer.operations.shop import shop as shop
from tests.support.relay_harness import TOPIC, drain
from tests.support.time_zones import process_time_zone as process_time_zone


@pytest.mark.long
@pytest.mark.parametrize("time_zone", ["Asia/Kolkata", pytest.param("America/New_York", marks=pytest.mark.extended)])
def test_payload_bytes_are_preserved_at_each_stage(shop: Shop, time_zone: str, process_time_zone: str) -> None:
    """The stages are stream, retry, dead letter, export, requeue and handler. The time zone has no effect."""
    shop.db.execute(f"ALTER DATABASE \"{shop.db.info.dbname}\" SET timezone = '{time_zone}'")  # type: ignore[arg-type]
    assert shop.connect().execute("SHOW timezone").fetchone() == (time_zone,)
    payloads: list[Any] = [
        {"t": "a\x00b"},
        "😀 שלום e\u0301 𠜎 \u2028",
        [9007199254740993, 9223372036854775807, -1, 2**80],
        [Decimal("1234567890.123456789"), Decimal("1E+3"), Decimal("0.10")],
        None,
        {},
        [],
        "",
        0,
        False,
    ]
    ids = [shop.write(1, payload=payload, key="ключ 😀")[0] for payload in payloads]
    raw: list[tuple[str, bytes]] = [
        ("application/json", b'{"n": 0.1234567890123456789, "m":1.10 }'),
        ("application/octet-stream", b"\xff\xfe\x00\x80"),
        ("application/octet-stream", b""),
    ]
    ids += [shop.write(1, payload=data, content_type=kind)[0] for kind, data in raw]
    instant = datetime(2026, 7, 1, 12, 0, 0, 1, tzinfo=timezone(timedelta(hours=5, minutes=30)))
    ids += shop.write(1, payload={"at": instant}, time=instant)
    wanted = {
        str(event_id): hashlib.sha256(data).hexdigest()
        for event_id, data in shop.db.execute("SELECT event_id, data FROM public.outbox")
    }
    assert wanted.keys() == set(ids)
    assert wanted[ids[-2]] == hashlib.sha256(b"").hexdigest()
    drain(shop.relay())
    stream = {fields[b"id"].decode(): fields[b"data"] for _, fields in shop.redis.xrange(shop.key())}
    assert {event_id: hashlib.sha256(data).hexdigest() for event_id, data in stream.items()} == wanted

    def stored(table: str) -> dict[str, str]:
        query = "SELECT event_id::text, fields FROM public.dead_letters"
        if table == "message_failures":
            query = "SELECT event_id::text, fields FROM public.message_failures"
        return {
            event_id: hashlib.sha256(dict(zip(parts[::2], parts[1::2], strict=True))[b"data"]).hexdigest()
            for event_id, parts in shop.db.execute(query)  # type: ignore[arg-type]
        }

    slow = Consumer(NAME, topics=[TOPIC], retry=Retry(2, 3600, 3600))
    slow.on("credited", order=Order.ANY)(shop.handle)
    shop.work(lambda: shop.waiting() == len(ids), slow)
    assert stored("message_failures") == wanted
    shop.db.execute("UPDATE public.message_failures SET next_attempt_at = now()")
    shop.work(shop.wait_for_dead_letters(len(ids)))
    assert stored("dead_letters") == wanted
    exported = {}
    for line in shop.dead_command("export").splitlines():
        letter = json.loads(line)
        (data,) = (base64.b64decode(field["base64"]) for field in letter["fields"] if field["name"] == "data")
        exported[letter["event_id"]] = hashlib.sha256(data).hexdigest()
    assert exported == wanted
    shop.broken, shop.seen = False, []
    assert shop.requeue("--all") == len(ids)
    assert stored("message_failures") == wanted
    shop.work(shop.done(len(ids)))
    assert {str(event.id): hashlib.sha256(event.data).hexdigest() for event in shop.seen} == wanted
    found = {str(event.id): event for event in shop.seen}
    texts = [format(number) for number in (Decimal("1234567890.123456789"), Decimal("1E+3"), Decimal("0.10"))]
    assert [found[event_id].payload for event_id in ids[:10]] == [*payloads[:3], texts, *payloads[4:]]
    last = found[ids[-1]]
    assert last.time == instant == datetime.fromisoformat(last.payload["at"])
    assert {found[event_id].key for event_id in ids[:10]} == {"ключ 😀"}


@pytest.mark.long
def test_externally_written_entries_are_preserved_at_each_stage(shop: Shop) -> None:
    """Entries that JSON or PostgreSQL cannot represent stay undecodable; the others are applied unchanged."""
    bad = [b"NaN", b'{"a": [Infinity]}', b"-1e400", b"\xff\xfe", b""]
    good = [
        b'{"t": "\\ud800"}',
        b'{"t": "a\\u0000b"}',
        b'{"\\u0000k": 1}',
        '"\u2028 שלום 😀"'.encode(),
        b' {"a":1 ,"a":2} ',
    ]
    shop.write(1)
    drain(shop.relay())
    for data in [*bad, *good]:
        shop.redis.xadd(shop.key(), {"id": str(uuid.uuid4()), "type": "credited", "subject": "k", "data": data})
    shop.redis.xadd(shop.key(), {"id": str(uuid.uuid4()), "type": "credited", "subject": "k\x00", "data": b"1"})
    handle = shop.handle

    def fails(event: Envelope, session: Session) -> None:
        try:
            handle(event, session)
        except ValueError:
            raise ValueError(f"\x00 \ud800 {event.payload!r}") from None

    shop.handle = fails  # type: ignore[method-assign]

    def stored() -> Counter[bytes]:
        rows = [fields for (fields,) in shop.db.execute("SELECT fields FROM public.dead_letters")]
        return Counter(dict(zip(parts[::2], parts[1::2], strict=True))[b"data"] for parts in rows)

    expected = Counter([*bad, *good, b"1", shop.event().data])
    for _ in range(2):
        shop.work(shop.wait_for_dead_letters(12))
        assert Counter(letter["reason"] for letter in shop.letters()) == {"undecodable": 6, "attempts": 6}
        assert stored() == expected
        assert shop.requeue("--all") == 12
    shop.broken, shop.seen = False, []
    shop.work(lambda: shop.wait_for_dead_letters(6)() and shop.done(6)())
    assert Counter(event.data for event in shop.seen) == Counter([*good, shop.event().data])
    assert stored() == Counter([*bad, b"1"])
    assert set(shop.effects().values()) == {1}


class _Trap:
    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[Any, ...]:
        return (Path.touch, (self.marker,))


@pytest.mark.long
def test_a_pickle_is_shown_and_requeued_without_being_loaded(shop: Shop, tmp_path: Path) -> None:
    marker = tmp_path / "loaded"
    trap = pickle.dumps(_Trap(marker))
    shop.write(1)
    drain(shop.relay())
    shop.broken = False
    shop.redis.xadd(shop.key(), {b"payload": trap, trap: b"1"})
    shop.redis.xadd(shop.key(), {b"data": trap, b"id": b"x"})
    shop.work(lambda: shop.dead() == 2 and shop.effects().total() == 1)
    numbers = [str(letter["number"]) for letter in shop.letters()]
    for arguments in (
        ("list",),
        ("show", *numbers, "--payload"),
        ("show", *numbers, "--payload", "--json"),
        ("export",),
    ):
        assert shop.dead_command(*arguments)
    assert shop.requeue("--reason", "undecodable") == 2
    shop.work(shop.wait_for_dead_letters(2))
    assert [(letter["reason"], letter["event_id"]) for letter in shop.letters()] == [("undecodable", None)] * 2
    assert not marker.exists()
    pickle.loads(trap)  # noqa: S301 - proves that loading would be detected
    assert marker.exists()


@pytest.mark.long
def test_an_undecodable_entry_is_applied_once_it_can_be_decoded(shop: Shop) -> None:
    shop.broken = False
    shop.write(1)
    drain(shop.relay())
    ((_, fields),) = shop.redis.xrange(shop.key())
    fields[b"id"] = str(shop.event().id).encode()
    shop.redis.xadd(shop.key(), fields | {b"version": b"one"})
    shop.work(lambda: shop.dead() == 1 and shop.effects().total() == 1)
    good = [part for pair in (fields | {b"version": b"2"}).items() for part in pair]
    shop.db.execute("UPDATE public.dead_letters SET fields = %s", (good,))  # simulates a newer decoder
    assert shop.requeue("--all") == 1
    shop.work(shop.done(2))
    assert shop.effects()[fields[b"id"].decode()] == 1
