"""Transport queue tests: keys and payloads."""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta

import pytest

from outbox.envelope import uuid7, wire
from outbox.transport import Delivery, ListTransport, Part
from outbox.transport.types import Settled
from tests.outbox.transport.queue.harness import (
    COMPLETED,
    FAILED,
    GROUP,
    MAIL,
    add,
    batch,
    ids,
    job,
    keys,
    overdue,
    take,
)
from tests.outbox.transport.transports import SERVERS, Queue, label, marker
from tests.support.waiting import eventually


@pytest.mark.long
def test_names_with_separators_do_not_collide(dedicated_backend: Callable[[str], Queue]) -> None:
    """Validation rejects such names, but their keys would not collide. Neither do different prefixes."""
    backend, started = dedicated_backend(SERVERS[-1]), 1
    names = ["a", "a:processing", "a:delayed", "a:failed", "b{x}", " "]
    transports = {prefix: ListTransport(backend.client(), prefix) for prefix in ("t1", "t1:a", "")}
    expected: dict[str, dict[str, int]] = {prefix: {} for prefix in transports}
    for prefix, transport in transports.items():
        for name in names:
            assert transport.open(GROUP, [f"queue/{name}"]) == {}
            expected[prefix][name] = started = started + 1
            transport.publish([batch([job() for _ in range(started)], stream=f"queue/{name}")])
            assert len(transport.read(GROUP, "one", [f"queue/{name}"], 1, 0)) == 1
    for prefix, transport in transports.items():
        counted = {state.queue: (state.counts["ready"] + 1, state.counts["running"]) for state in transport.queues()}
        assert counted == {name: (number, 1) for name, number in expected[prefix].items()}
    keys = Counter(re.fullmatch(r"(t1|t1:a|)(?:queues|\{queue/.*)", key.decode())[1] for key in backend.raw.scan_iter())
    for prefix, numbers in expected.items():  # the jobs, five keys per queue, and the registry
        assert keys[prefix] == sum(numbers.values()) + 5 * len(names) + 1
    backend.close()


def test_all_keys_of_a_queue_are_in_one_slot(backend: Queue) -> None:
    add(backend, job(), job(run_at=datetime.now(UTC) + timedelta(hours=1)), job(priority="low"), job(priority="high"))
    backend.transport.ack(GROUP, take(backend, 2), [COMPLETED, FAILED])
    found = list(keys(backend).values())
    assert len(found) >= 10
    assert {key.removeprefix(backend.prefix)[: len("{queue/mail}:")] for key in found} == {"{queue/mail}:"}


def test_payload_bytes_are_preserved(backend: Queue) -> None:
    """Payloads survive delay, release, claim and requeue."""
    payloads = [
        b'{"n":9007199254740993,"m":9223372036854775807,"d":0.1234567890123456789,"e":1E+3,"z":0.10}',
        b"\xff\xfe\x00\x80",
        bytes(range(256)),
        b"",
        b"x" * 300_000,
    ]
    due = (datetime.now(UTC) + timedelta(seconds=0.1)).isoformat()
    rows = [
        (data, str(uuid7()), "t", None, None, "application/octet-stream", None, None, f'{{"runat":"{due}"}}')
        for data in payloads
    ]
    transport, hashes = backend.transport, [hashlib.sha256(data).digest() for data in payloads]
    transport.open(GROUP, [MAIL])
    transport.publish([Part(MAIL, None, marker(1), wire(rows, label(1)))])

    def seen(deliveries: Sequence[Delivery]) -> list[Delivery]:
        by_id = {ids([d])[0]: hashlib.sha256(d.fields[b"data"]).digest() for d in deliveries}
        assert [by_id[row[1]] for row in rows] == hashes
        return list(deliveries)

    held: list[Delivery] = []
    eventually(lambda: held.extend(take(backend)) or len(held) == len(rows))
    transport.hand_back(GROUP, "one", seen(held))
    held = seen(take(backend))
    overdue(backend, *ids(held))
    assert transport.reclaim() == len(rows)
    held = seen(take(backend))
    seen(transport.left(GROUP, "one", MAIL, 10))
    seen(transport.claim(GROUP, "two", MAIL, 0, 10).deliveries)


@pytest.mark.long
def test_large_fetch_keeps_each_jobs_fields_and_outcome(backend: Queue) -> None:
    """Claims and outcomes travel as flat lists. These exceed the 8,000 values that Lua can unpack."""
    headers = [{f"h{each}": str(number) for each in range(number % 3)} for number in range(2000)]
    jobs = [job(**each) for each in headers]
    add(backend, *jobs)
    held = take(backend, len(jobs))
    assert ids(held) == ids(jobs)
    assert [{k.decode(): v.decode() for k, v in d.fields.items() if k.startswith(b"h")} for d in held] == headers
    statuses = ["completed", "failed"]  # each history retains its half of the jobs
    outcomes = [Settled(statuses[n % 2], b"\xff\0" * (n % 199) or None, "é" * (n % 3) or None) for n in range(2000)]
    backend.transport.ack(GROUP, held, outcomes)
    states = [state for status in statuses for state in backend.transport.jobs("mail", status, 2000)]
    stored = {state.id: Settled(state.status, state.result, state.error) for state in states}
    assert [stored[each.id] for each in jobs] == outcomes
