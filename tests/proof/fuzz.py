"""Check that malformed input is accepted or rejected cleanly: ``make fuzz``.

Valid inputs are corrupted in their bytes, encoding, size, types or fields. Each must either work or raise a library
error with a printable message. Any other exception, a timeout or memory growth is a failure. Failing inputs are printed
as code for a regression test.

The last stage uses a real consumer, PostgreSQL and Valkey. Every entry must be processed or dead-lettered, and each
valid entry must be applied exactly once.
"""

from __future__ import annotations

import argparse
import datetime
import gc
import io
import json
import os
import signal
import subprocess
import sys
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from itertools import islice
from random import Random
from typing import Any, NamedTuple

import msgspec
import pydantic
import redis
import sqlalchemy
import typer

import consumer.cli
import outbox.cli
from consumer import Consumer, Envelope, Order
from consumer.ledger import FailedMessage
from consumer.operations.views import dead_letter_lines, failure_line, failure_record, field_pairs, field_records
from consumer.processing import outcomes
from consumer.settings import ConsumerSettings
from consumer.testing import envelope
from outbox import Event, Job
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.envelope import MAX_NAME, MAX_VERSION, decode, is_queue
from outbox.errors import InvalidEvent, SettingsError, UndecodableEntry
from outbox.postgres import schema as schemas
from outbox.settings import DashboardSettings, RelaySettings
from outbox.transport.stream.replies import parse_deliveries
from tests.proof.evidence import record as record_figures
from tests.support.relay_harness import TOPIC, RelayHarness, ledger
from tests.support.waiting import eventually

#: Timeout per input.
TIMEOUT_SECONDS = 5
#: Permitted memory growth after the first tenth of the inputs.
MAX_GROWTH_BYTES = 64 << 20

ID = "0190a3b2-7c11-7def-8a42-1f0c3d5e7a9b"

# --- targets: each takes an input and must not raise ---


@dataclass
class Payment:
    amount: int
    at: datetime.datetime | None = None
    tags: tuple[str, ...] = ()


class Address(msgspec.Struct, forbid_unknown_fields=True):
    street: str
    number: int | str = 0
    parts: dict[str, Decimal] = {}


class Person(pydantic.BaseModel):
    name: str
    age: int | None = None


def nothing(event: Envelope, session: sqlalchemy.orm.Session) -> None: ...
def pay(event: Envelope[Payment], session: sqlalchemy.orm.Session) -> None: ...
def move(event: Envelope[Address], session: sqlalchemy.orm.Session) -> None: ...
def meet(event: Envelope[Person], session: sqlalchemy.orm.Session) -> None: ...


readers, workers = Consumer("readers", topics=["payments"]), Consumer("workers", queues=["mail"])
readers.on("paid")(pay)
readers.on("moved", order=Order.LATEST)(move)
readers.on("met", order=Order.NEXT)(meet)
workers.job("send")(nothing)


def receive(stream: str, parts: Sequence[bytes]) -> None:
    """Decode a stream entry. The result must be storable in PostgreSQL."""
    (delivery,) = parse_deliveries(stream, [(b"1-1", parts)])
    item = outcomes.decode(delivery, workers if is_queue(stream) else readers, outcomes.ProcessingLimits())
    if item.dead_letter:
        _must_be_storable(item.dead_letter.error)
        assert sum(map(len, item.dead_letter.parts())) <= sum(map(len, parts))
    if item.event:
        event = item.event
        for text in filter(None, (event.type, event.key, event.source)):
            _must_be_storable(text)
            assert len(text) <= MAX_NAME
        assert event.version is None or 0 <= event.version <= MAX_VERSION


def produce(kind: type[Event], fields: Mapping[str, Any]) -> None:
    """Create an event. It must be rejected or survive a round trip unchanged."""
    try:
        event = kind(**fields)
    except InvalidEvent as error:
        _must_be_storable(str(error))
        return
    found = envelope(event)
    for name in ("id", "topic", "type", "key", "version", "source", "data"):
        assert getattr(found, name) == getattr(event, name), name


def configure(kind: type[RelaySettings] | type[ConsumerSettings], environment: Mapping[str, str]) -> None:
    """Load settings from the environment. Errors must not reveal passwords."""
    before = dict(os.environ)
    os.environ.update(environment)
    try:
        kind()
    except SettingsError as error:
        assert "s3cret" not in str(error)
    finally:
        for variable in environment:
            del os.environ[variable]
        os.environ.update(before)


def command(program: str, words: Sequence[str]) -> None:
    """Parse a command line without running the command."""
    context = None
    found, rest = _programs()[program], list(words)
    try:
        with redirect_stdout(io.StringIO()):  # help
            while hasattr(found, "resolve_command"):
                context = found.make_context(program, rest, parent=context)
                _, found, rest = found.resolve_command(context, [*context._protected_args, *context.args])
            found.make_context(program, rest, parent=context)
    except (Exception, SystemExit) as error:
        if not hasattr(error, "exit_code"):  # some Typer versions vendor Click, so the class varies
            raise
        str(error)


@cache
def _programs() -> Mapping[str, Any]:
    return {"outbox": typer.main.get_command(outbox.cli.app), "consumer": typer.main.get_command(consumer.cli.app)}


def show(texts: Sequence[str | None], number: int, parts: Sequence[bytes]) -> None:
    """Format a dead letter. The output must not contain terminal control characters."""
    topic, kind, key, error = texts
    now = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
    letter = FailedMessage(
        number, None, topic or "", kind, key, number, "undecodable", error, error, number, now, now, topic or "", "1-1"
    )
    json.dumps([failure_record(letter), field_records(field_pairs(parts), payload=True)])
    lines = [failure_line(letter), *dead_letter_lines("readers", letter, parts, payload=True)]
    assert all(map(str.isprintable, lines))


def _must_be_storable(text: str) -> None:
    """Assert that the string is valid as PostgreSQL text."""
    assert "\0" not in text.encode().decode()


# --- input generators ---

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
_MORE = {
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
    odd, place = rng.choice(EDGE_CASES), rng.randrange(len(value) + 1)
    match rng.randrange(6):
        case 0:
            return odd
        case 1:
            return value[:place]
        case 2:
            return value[:place] + odd + value[place:]
        case 3:
            return value[:place] + rng.randbytes(rng.randrange(1, 5)) + value[place + 1 :]
        case 4:
            return value * rng.choice((2, 2, 50))
    return value.swapcase()


def random_fields(rng: Random, usual: Mapping[bytes, bytes], more: Mapping[bytes, bytes]) -> list[bytes]:
    """Return alternating names and values, with some fields missing, corrupted, duplicated or misnamed."""
    pairs = [*usual.items(), *(rng.sample([*more.items()], rng.randrange(3)))]
    for _ in range(rng.choice((0, 1, 1, 1, 2, 3))):
        place = rng.randrange(len(pairs))
        field, value = pairs[place]
        match rng.randrange(8):
            case 0:
                del pairs[place]
                if not pairs:
                    return []
            case 1:
                pairs.insert(rng.randrange(len(pairs)), (field, corrupt(rng, value)))
            case 2:
                pairs[place] = corrupt(rng, field), value
            case 3:
                pairs[place] = rng.choice(pairs)[0], value
            case _:
                pairs[place] = field, corrupt(rng, value)
    return [part for pair in pairs for part in pair]


def random_entry(rng: Random) -> tuple[Any, ...]:
    usual = valid_entry(rng, b"paid", b"moved", b"met", b"send")
    return rng.choice(("payments", "payments:3", "queue/mail")), random_fields(rng, usual, _MORE)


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
        place = rng.choice([*fields, *others])
        fields[place] = random_value(rng)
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


def words(rng: Random) -> tuple[Any, ...]:
    """Generate a command line, usually with one word missing, corrupted or duplicated."""
    program = rng.choice(("outbox", "consumer"))
    found, line = _programs()[program], list[str]()
    while commands := getattr(found, "commands", None):
        line.append(name := rng.choice([*commands]))
        found = commands[name]
    for parameter in rng.sample(found.params, rng.randrange(len(found.params) + 1)):
        options = [*parameter.opts[:1]] if parameter.opts[0].startswith("-") else []
        line += [*options, rng.choice(("1", "payments", "2026-01-02", "a:b"))]
    if line and rng.random() < 0.8:
        place = rng.randrange(len(line))
        line[place : place + 1] = rng.choice(([], [corrupt_text(rng, line[place])], [line[place]] * 2))
    return program, [word for word in line if word not in ("--help", "--version")]


def random_dead_letter(rng: Random) -> tuple[Any, ...]:
    texts = [rng.choice((None, corrupt(rng, b"payments").decode(errors="ignore"))) for _ in range(4)]
    return texts, rng.choice((0, 7, 2**63 - 1)), random_fields(rng, _ENTRY, _MORE)[rng.randrange(2) :]


class Target(NamedTuple):
    """An input generator, the function under test, and its share per 1,000 inputs."""

    make: Callable[[Random], tuple[Any, ...]]
    take: Callable[..., None]
    share: int


TARGETS = {
    "entries": Target(random_entry, receive, 735),
    "events": Target(random_event, produce, 239),
    "letters": Target(random_dead_letter, show, 20),
    "commands": Target(words, command, 5),
    "settings": Target(random_environment, configure, 1),
}


class Input(NamedTuple):
    """A reproducible input, identified as in ``entries:123456``."""

    target: str
    number: int

    def __str__(self) -> str:
        return f"{self.target}:{self.number}"

    @property
    def arguments(self) -> tuple[Any, ...]:
        return TARGETS[self.target].make(Random(self.number))

    def fails(self) -> str:
        """Run the input and return its failure, or an empty string."""
        signal.setitimer(signal.ITIMER_REAL, TIMEOUT_SECONDS)
        try:
            TARGETS[self.target].take(*self.arguments)
        except Exception as error:
            return f"{type(error).__name__}: {error}"[:300]
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        return ""


def inputs(seed: int) -> Iterator[Input]:
    """Yield an endless sequence of inputs determined by the seed."""
    targets = [name for name, target in TARGETS.items() for _ in range(target.share)]
    Random(0).shuffle(targets)
    number = seed << 40
    while True:
        for target in targets:
            yield Input(target, number)
            number += 1


# --- command line ---


def try_all(some: Iterable[Input], progress: Callable[[int, int], None] = lambda *_: None) -> list[str]:
    """Return code that reproduces the first failure of each kind.

    `progress` is called every second with the numbers of inputs and failures.
    """
    failures: dict[tuple[str, str], str] = {}
    tried, due = 0, time.monotonic() + 1
    before = signal.signal(signal.SIGALRM, _too_long)
    try:
        for each in some:
            tried += 1
            if error := each.fails():
                target, (kind, _, _) = TARGETS[each.target], error.partition(":")
                failures.setdefault(
                    (each.target, kind), f"fuzz.{target.take.__name__}{each.arguments!r}  # {each}: {error}"
                )
            if time.monotonic() >= due:
                due += 1
                progress(tried, len(failures))
    finally:
        signal.signal(signal.SIGALRM, before)
    return [*failures.values()]


def _too_long(*_: object) -> None:
    raise TimeoutError(f"took more than {TIMEOUT_SECONDS} s")


def fuzz_consumer(harness: RelayHarness, number: int, seed: int) -> tuple[list[str], dict[str, int]]:
    """Send alternating malformed and valid entries to a real consumer, then requeue its dead letters.

    Returns:
        The failures, and the entry counts by outcome.
    """
    harness.make_tables()
    rng, good = Random(seed), set[str]()
    with harness.redis.pipeline(transaction=False) as pipeline:
        for _ in range(number):
            usual = valid_entry(rng, b"credited")
            good.add(usual[b"id"].decode())
            odd = random_fields(rng, valid_entry(rng, b"credited", b"limited"), _MORE)
            for parts in filter(None, (odd, [part for pair in usual.items() for part in pair])):
                pipeline.execute_command("XADD", harness.key(), "*", *parts)
        pipeline.execute()
    quick = {"CONSUMER_NO_HANDLER_SECONDS": "0.5", "CONSUMER_CHECK_SECONDS": "0.2"}
    process = harness.start(
        *harness.consumer, CONSUMER_DEAD_LETTER_LIMIT="0", **quick
    )  # the default limit would pause it

    def is_drained() -> bool:
        (group,) = harness.redis.xinfo_groups(harness.key())
        waiting = harness.one("SELECT count(*) FROM public.message_failures")
        return (group["lag"], group["pending"], waiting) == (0, 0, 0)

    def totals() -> Counter[str]:
        return Counter(dict(harness.db.execute("SELECT outcome, count(*) FROM public.processed_messages GROUP BY 1")))

    problems = []
    timeout = 60 + number / 10
    eventually(
        is_drained, timeout, "every entry is acknowledged, and none waits", ignoring=(redis.RedisError, ValueError)
    )
    memory, dead = _resident_bytes(process.pid), harness.dead()
    again = harness.start("consumer", "dead", "requeue", ledger.name, "--all", "--yes")
    if code := again.wait():
        problems.append(f"consumer dead requeue exited with {code}")
    eventually(is_drained, timeout, "the requeued entries are processed")
    if missing := good - {name for name, times in harness.effects().items() if times == 1}:
        problems.append(f"{len(missing)} good events were not applied once")
    letters = {row[0] for row in harness.db.execute("SELECT stream_id FROM public.dead_letters WHERE event_id IS NULL")}
    known = {row[0] for row in harness.db.execute("SELECT event_id::text FROM public.processed_messages")}
    for receipt, fields in harness.redis.xrange(harness.key()):
        try:
            is_there = str(decode(TOPIC, fields).id) in known
        except UndecodableEntry:
            is_there = receipt.decode() in letters
        if not is_there:
            problems.append(f"entry {receipt.decode()} is neither done nor a dead letter: {fields!r}")
    if process.poll() is not None:
        problems.append(f"the consumer exited with {process.returncode}")
    if (grown := _resident_bytes(process.pid) - memory) > MAX_GROWTH_BYTES:
        problems.append(f"the consumer grew by {grown >> 20} MiB")
    return problems, {"entries": harness.length(), "applied": totals()["applied"], "dead letters": dead}


def _resident_bytes(process: int) -> int:
    return (
        int(subprocess.run(["ps", "-o", "rss=", "-p", str(process)], capture_output=True, text=True).stdout or 0) << 10
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.proof.fuzz", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("inputs", nargs="?", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1, help="seed for the inputs")
    parser.add_argument("--entries", type=int, default=2500, help="broken entries for a real consumer")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    args = parser.parse_args()
    started_at = time.monotonic()

    def progress(tried: int, failures: int) -> None:
        rate = tried / (time.monotonic() - started_at)
        line = f"{tried:,} of {args.inputs:,} inputs, {rate:,.0f} per second, {failures} kinds of failures"
        print(f"\r{line}", end="", file=sys.stderr, flush=True)

    gc.freeze()  # speeds up garbage collection
    some = inputs(args.seed)
    problems = try_all(islice(some, args.inputs // 10), progress)
    memory = _resident_bytes(os.getpid())
    problems += try_all(
        islice(some, args.inputs - args.inputs // 10), lambda n, failed: progress(n + args.inputs // 10, failed)
    )
    if (grown := _resident_bytes(os.getpid()) - memory) > MAX_GROWTH_BYTES:
        problems.append(f"this process grew by {grown >> 20} MiB")
    seconds = time.monotonic() - started_at
    print(
        f"\r{args.inputs:,} inputs in {seconds:.0f} s, {args.inputs / seconds:,.0f} per second; testing a consumer",
        flush=True,
    )
    with PostgresServer() as postgres, ValkeyServer() as valkey:
        for branch in ("outbox", "consumer"):
            schemas.upgrade(postgres.url, branch)  # type: ignore[arg-type]
        with RelayHarness(postgres.url, valkey.url) as harness:
            found, totals = fuzz_consumer(harness, args.entries, args.seed)
    problems += found
    print(", ".join(f"{number:,} {what}" for what, number in totals.items()))
    print("\n".join(problems) or "every input was accepted or rejected cleanly")
    if args.record:
        through = {"entries sent to a consumer": totals.pop("entries"), **totals}
        record_figures("fuzz", {"inputs": args.inputs, **through, "failures": len(problems)})
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
