"""A payload that expands to gigabytes is refused before it is written out."""

from __future__ import annotations

import dataclasses
import json
import subprocess
import sys
import uuid
from collections.abc import Callable
from typing import Any

import msgspec
import pydantic
import pytest

from outbox import Event, InvalidEvent
from outbox.envelope import encode_json, size
from outbox.envelope.payload import _to_json
from tests.support.paths import ROOT


@dataclasses.dataclass
class Plain:
    value: Any


class Struct(msgspec.Struct):
    value: Any


class Model(pydantic.BaseModel):
    value: Any
    hidden: Any = pydantic.Field(default=None, exclude=True)


@pydantic.dataclasses.dataclass
class Validated:
    value: Any


WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "dict": lambda value: {"value": value},
    "dataclass": Plain,
    "struct": Struct,
    "model": lambda value: Model(value=value),
    "pydantic dataclass": Validated,
    "nested": lambda value: [Struct(Model(value=Plain(value)))],
}
LARGE = {
    "strings": lambda: ["x" * 1_000_000] * 2000,
    "values": lambda: dict.fromkeys(map(str, range(2000)), "x" * 1_000_000),
    "keys": lambda: [{"x" * 1_000_000: 1}] * 2000,
    "escapes": lambda: ["\0" * 1_000_000] * 200,
    "lists": lambda: [[[1] * 1000] * 1000] * 1000,
    "UUIDs": lambda: [[uuid.UUID(int=1)] * 5000] * 5000,
    "integers": lambda: [[10**3999] * 1000] * 500,
}


def refuse_all() -> None:
    for wrap in WRAPPERS.values():
        for build in LARGE.values():
            with pytest.raises(InvalidEvent, match="limit"):
                Event(topic="t", type="e", payload=wrap(build()))
        doubled: Any = 1
        for _ in range(15):
            doubled = wrap([doubled] * 4)
        with pytest.raises(InvalidEvent, match="result"):
            encode_json(doubled, "result")


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces RLIMIT_AS")
def test_expanding_payloads_are_refused_within_a_gigabyte() -> None:
    limit = "import resource; resource.setrlimit(resource.RLIMIT_AS, (10**9, 10**9))"
    command = [sys.executable, "-c", f"{limit}; import runpy; runpy.run_path({__file__!r})['refuse_all']()"]
    subprocess.run(command, cwd=ROOT, check=True)


@pytest.mark.long
@pytest.mark.parametrize("kind", [kind for kind in WRAPPERS if kind != "nested"])
def test_large_payload_below_the_limit_is_encoded_exactly(kind: str) -> None:
    value = [["é" * 100_000, {"n": 1}]] * 100
    assert json.loads(encode_json(WRAPPERS[kind](value))) == {"value": value}


def test_large_payload_keeps_no_copy_of_values_that_occur_once() -> None:
    rows = [{"number": number} for number in range(100)]
    payload = ["x" * 10_000_000, rows]
    budget = size.Budget(payload, "payload", allow_naive=False)
    assert _to_json(payload, "payload", 0, budget) == payload
    assert budget.converted == {}


def test_excluded_field_does_not_count() -> None:
    assert encode_json(Model(value=1, hidden=LARGE["strings"]())) == b'{"value":1}'


def test_output_of_a_serializer_counts() -> None:
    class Expanding(pydantic.BaseModel):
        @pydantic.model_serializer
        def expand(self) -> Any:
            return LARGE["strings"]()

    with pytest.raises(InvalidEvent, match="limit"):
        encode_json(Expanding())


def test_only_shared_values_have_the_lower_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(size, "_MAX_EXPANDED_BYTES", 5_000_000)
    assert len(encode_json([str(digit) * 1_000_000 for digit in range(10)])) > 10_000_000
    with pytest.raises(InvalidEvent):
        encode_json(["x" * 1_000_000] * 10)
