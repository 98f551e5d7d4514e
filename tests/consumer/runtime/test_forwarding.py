"""Forwarding of measurements between processes."""

from __future__ import annotations

import os
import threading
from dataclasses import fields
from typing import Any, get_args

import pytest

from consumer.runtime.forwarding import Forwarder
from outbox.telemetry import Claimed, Durations, Measurement, Outcomes
from tests.support.waiting import eventually


@pytest.mark.long
def test_measurements_of_children_reach_one_observer() -> None:
    forwarder, seen = Forwarder(), list[Measurement]()
    children = []
    for number in range(3):
        if (pid := os.fork()) == 0:
            for _ in range(10):
                forwarder.send(Outcomes("wallet", {"applied": number}, 0.5))
            os._exit(0)
        children.append(pid)
    for pid in children:
        os.waitpid(pid, 0)
    threading.Thread(target=forwarder.receive, args=(seen.append,), daemon=True).start()
    eventually(lambda: len(seen) == 30)
    assert [seen.count(Outcomes("wallet", {"applied": n}, 0.5)) for n in range(3)] == [10, 10, 10]


@pytest.mark.long
def test_send_does_not_block_on_a_slow_reader() -> None:
    forwarder, seen = Forwarder(), list[Measurement]()
    for number in range(20_000):  # overflows the socket buffer
        forwarder.send(Claimed("wallet", number, 0))
    forwarder.send(Claimed("x" * 100_000, 0, 0))

    def observe(measurement: Measurement) -> None:
        seen.append(measurement)
        raise RuntimeError  # a failing observer still receives later measurements

    threading.Thread(target=forwarder.receive, args=(observe,), daemon=True).start()
    eventually(lambda: len(seen) > 10)
    assert seen[:3] == [Claimed("wallet", number, 0) for number in range(3)]
    before = len(seen)
    eventually(lambda: forwarder.send(Claimed("late", 0, 0)) or Claimed("late", 0, 0) in seen)  # type: ignore[func-returns-value]
    assert before < 20_000


@pytest.mark.parametrize("kind", get_args(Measurement), ids=lambda kind: kind.__name__)
def test_every_measurement_type_is_forwarded(kind: Any) -> None:
    values = {
        "int": 3,
        "str": "a",
        "float": 0.5,
        "bool": True,
        "dict[str, int]": {"applied": 2},
        "tuple[str, ...]": ("paid",),
        "tuple[tuple[str, int], ...]": (("stalled", 1),),
        "dict[str, Durations]": {"paid": Durations.of([0.1])},
        "Durations": Durations.of([0.1, 9.0]),
    }
    measurement = kind(**{field.name: values[str(field.type).removesuffix(" | None")] for field in fields(kind)})
    forwarder, seen = Forwarder(), list[Measurement]()
    threading.Thread(target=forwarder.receive, args=(seen.append,), daemon=True).start()
    forwarder.send(measurement)
    eventually(lambda: seen == [measurement])
