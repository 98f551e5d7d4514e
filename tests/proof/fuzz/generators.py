"""Generators of valid and corrupted inputs."""

from __future__ import annotations

import datetime
import os
import uuid
from collections.abc import Mapping
from decimal import Decimal
from random import Random
from typing import Any

from consumer.settings import ConsumerSettings
from outbox import Event, Job
from outbox.settings import DashboardSettings, RelaySettings
from tests.proof.fuzz.targets import programs

ID = "0190a3b2-7c11-7def-8a42-1f0c3d5e7a9b"

#: Values that commonly break parsers.
EDGE_CASES = [
    b"", b" ", b"\0", b"\xff\xfe", b"\xed\xa0\x80", b"\xc0\x80", "\u202e\u2028".encode(), "٣".encode(), "²".encode(),
    b"\x1b[2J", b"\r\n", b"-1", b"+1", b"1_0", b"0x10", b"1e3", b"1e400", b"NaN", b"-Infinity", b"9" * 18, b"9" * 19,
    b"9" * 5000, b"18446744073709551616", b"null", b"{}", b"[]", b'"\\ud800"', b'"\\u0000"',
    b'{"amount": 1, "amount": "2"}', b"[" * 3000, b'{"a":' * 3000, b"[1" + b"]" * 9, b"0000-00-00T00:00:00Z",
    b"9999-12-31T23:59:59.999999-23:59", b"0001-01-01T00:00:00+23:59", b"2026-02-30", b"2026-01-01T25:00Z",
    b"{" + ID.encode() + b"}", b"urn:uuid:" + ID.encode(), b"00000000-0000-0000-0000-000000000000",
    b"ffffffff-ffff-7fff-bfff-ffffffffffff", b"application/json; charset=utf-16", b"APPLICATION/x+JSON", b"text/plain",
    b"x" * 201, b"x" * 70_000, "é".encode() * 101, b"%s%n{0}", b"'; DROP TABLE outbox; --", b"s3cret", b"../../etc",
    b"queue/", b"a:b", b"{a}",
]  # fmt: skip

_ENTRY = {
    b"data": b'{"amount":5,"street":"Elm","name":"Ann"}',
    b"id": ID.encode(),
    b"type": b"paid",
    b"subject": b"w1",
    b"version": b"7",
}
OPTIONAL_FIELDS = {
    b"datacontenttype": b"application/json",
    b"time": b"2026-01-02T03:04:05.678901Z",
    b"source": b"shop",
    b"batch": b"7:abcdef01",
    b"traceparent": b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    b"specversion": b"1.0",
    b"runat": b"2026-01-02T03:04:05Z",
    b"priority": b"high",
    b"lifo": b"1",
    b"tenant": b"t1",
}


def corrupt(rng: Random, value: bytes) -> bytes:
    """Apply one random corruption."""
    malformed, index = rng.choice(EDGE_CASES), rng.randrange(len(value) + 1)
    match rng.randrange(6):
        case 0:
            return malformed
        case 1:
            return value[:index]
        case 2:
            return value[:index] + malformed + value[index:]
        case 3:
            return value[:index] + rng.randbytes(rng.randrange(1, 5)) + value[index + 1 :]
        case 4:
            return value * rng.choice((2, 2, 50))
    return value.swapcase()


def random_fields(rng: Random, required: Mapping[bytes, bytes], optional: Mapping[bytes, bytes]) -> list[bytes]:
    """Return alternating names and values, with selected fields missing, corrupted, duplicated or misnamed."""
    pairs = [*required.items(), *(rng.sample([*optional.items()], rng.randrange(3)))]
    for _ in range(rng.choice((0, 1, 1, 1, 2, 3))):
        index = rng.randrange(len(pairs))
        field, value = pairs[index]
        match rng.randrange(8):
            case 0:
                del pairs[index]
                if not pairs:
                    return []
            case 1:
                pairs.insert(rng.randrange(len(pairs)), (field, corrupt(rng, value)))
            case 2:
                pairs[index] = corrupt(rng, field), value
            case 3:
                pairs[index] = rng.choice(pairs)[0], value
            case _:
                pairs[index] = field, corrupt(rng, value)
    return [part for pair in pairs for part in pair]


def random_entry(rng: Random) -> tuple[Any, ...]:
    required = valid_entry(rng, b"paid", b"moved", b"met", b"send")
    return rng.choice(("payments", "payments:3", "queue/mail")), random_fields(rng, required, OPTIONAL_FIELDS)


def valid_entry(rng: Random, *types: bytes) -> dict[bytes, bytes]:
    return {**_ENTRY, b"id": str(uuid.UUID(int=rng.getrandbits(128))).encode(), b"type": rng.choice(types)}


#: Wrong types, invalid strings and values that JSON cannot represent.
VALUES = [
    None, True, 0, -1, 2**63, 2**70, 10**4100, 1.5, 1e400, -0.0, "", "\0", "\ud800", "x" * 201, "é" * 200, "a:b",
    "queue/x", "queue/", b"", b"{", b"[1]", Decimal("1.10"), Decimal("NaN"), Decimal("1E+9999"), uuid.UUID(ID),
    datetime.date(2026, 1, 2), datetime.datetime(2026, 1, 2),
    datetime.datetime.max.replace(tzinfo=datetime.timezone(datetime.timedelta(hours=-12))),
    datetime.datetime.min.replace(tzinfo=datetime.timezone(datetime.timedelta(hours=12))), datetime.timedelta.max,
    datetime.timedelta(-1), (), [], {}, {1: 2}, {"\ud800": 1}, {"x": "\n"}, {"id": "x"}, {"runat": "x"},
    {f"h{n}": "x" for n in range(33)}, {"h": "é" * 600}, {1, 2}, Exception, ...,
]  # fmt: skip


def random_value(rng: Random, depth: int = 0) -> Any:
    """Return an edge-case value, possibly nested."""
    match rng.randrange(5 if depth < 4 else 3):
        case 3:
            return {rng.choice(("amount", "ü", "", "a.b")): random_value(rng, depth + 1) for _ in range(2)}
        case 4:
            return [random_value(rng, depth + 1) for _ in range(rng.choice((1, 1, 3)))]
    return rng.choice(VALUES)


def random_event(rng: Random) -> tuple[Any, ...]:
    kind = rng.choice((Event, Event, Job))
    fields: dict[str, Any] = {
        "type": "paid",
        "payload": {"amount": 5, "items": ["é", 1.5, None]},
        "id": uuid.UUID(int=rng.getrandbits(128)),
        "queue" if kind is Job else "topic": "mail",
    }
    others = {
        "key": "w1",
        "version": 7,
        "time": datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC),
        "source": "shop",
        "headers": {"tenant": "t1"},
        "content_type": "text/plain",
        **({"run_at": datetime.timedelta(1), "priority": "high", "lifo": True} if kind is Job else {}),
    }
    fields |= dict(rng.sample([*others.items()], rng.randrange(len(others))))
    for _ in range(rng.choice((0, 1, 1, 2))):
        index = rng.choice([*fields, *others])
        fields[index] = random_value(rng)
    return kind, fields


def corrupt_text(rng: Random, valid: str) -> str:
    """Corrupt a string as the operating system would pass it: no NUL, and invalid UTF-8 as lone surrogates."""
    return os.fsdecode(corrupt(rng, valid.encode()).replace(b"\0", b""))


_VALID = {
    "DATABASE_URL": "postgresql://app:s3cret@db/shop?sslmode=require",
    "REDIS_URL": "redis://:s3cret@cache:6379/0",
    "OUTBOX_LANES": "payments=8,orders=2",
}


def random_environment(rng: Random) -> tuple[Any, ...]:
    kind = rng.choice((RelaySettings, ConsumerSettings, DashboardSettings))
    variables = [*map(kind.variable, kind.model_fields)]
    changed = {name: corrupt_text(rng, _VALID.get(name, "10")) for name in rng.sample(variables, rng.randrange(1, 4))}
    return kind, _VALID | changed


def random_command(rng: Random) -> tuple[Any, ...]:
    """Generate a command line, usually with one word missing, corrupted or duplicated."""
    program = rng.choice(("outbox", "consumer"))
    found, line = programs()[program], list[str]()
    while commands := getattr(found, "commands", None):
        line.append(name := rng.choice([*commands]))
        found = commands[name]
    for parameter in rng.sample(found.params, rng.randrange(len(found.params) + 1)):
        options = [*parameter.opts[:1]] if parameter.opts[0].startswith("-") else []
        line += [*options, rng.choice(("1", "payments", "2026-01-02", "a:b"))]
    if line and rng.random() < 0.8:
        index = rng.randrange(len(line))
        line[index : index + 1] = rng.choice(([], [corrupt_text(rng, line[index])], [line[index]] * 2))
    return program, [word for word in line if word not in ("--help", "--version")]


def random_dead_letter(rng: Random) -> tuple[Any, ...]:
    texts = [rng.choice((None, corrupt(rng, b"payments").decode(errors="ignore"))) for _ in range(4)]
    return texts, rng.choice((0, 7, 2**63 - 1)), random_fields(rng, _ENTRY, OPTIONAL_FIELDS)[rng.randrange(2) :]
