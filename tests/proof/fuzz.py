"""Breaks what comes from outside, and sees that it is either taken or refused in order: ``make fuzz``.

Each input begins as a valid one, and is then broken: bytes, encodings, sizes, types, fields that are missing or there twice. An
input is taken if everything that is done with it works, and refused if there is one of our errors, with a text that can be shown.
Anything else is a failure: another exception, more than a few seconds, memory that grows. It is printed as a line for a test.

The last part goes through a real consumer, PostgreSQL and Valkey: every entry must end as applied or as a dead letter, and the good
ones between them are all applied, once.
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
from outbox.transport import stream as streams
from tests.proof.evidence import failure_record as record_figures
from tests.support.relay_harness import TOPIC, RelayHarness, ledger
from tests.support.waiting import eventually

#: No input may take longer.
MOST_SECONDS = 5
#: The process may grow by so much once it has seen a tenth of all inputs.
MOST_BYTES = 64 << 20

ID = "0190a3b2-7c11-7def-8a42-1f0c3d5e7a9b"

# --- the ways in: each is called with an input, and raises nothing ---------------------------------------------------------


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
    """A consumer reads an entry: what comes of it can be written to PostgreSQL, whatever it is."""
    (delivery,) = streams._deliveries(stream, [(b"1-1", parts)])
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
    """A producer makes an event: it is refused, or arrives as it was."""
    try:
        event = kind(**fields)
    except InvalidEvent as error:
        _must_be_storable(str(error))
        return
    found = envelope(event)
    for name in ("id", "topic", "type", "key", "version", "source", "data"):
        assert getattr(found, name) == getattr(event, name), name


def configure(kind: type[RelaySettings] | type[ConsumerSettings], environment: Mapping[str, str]) -> None:
    """A process starts with these variables."""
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
    """Somebody types this; what it would do is not done."""
    context = None
    found, rest = _programs()[program], list(words)
    try:
        with redirect_stdout(io.StringIO()):  # help
            while hasattr(found, "resolve_command"):
                context = found.make_context(program, rest, parent=context)
                _, found, rest = found.resolve_command(context, [*context._protected_args, *context.args])
            found.make_context(program, rest, parent=context)
    except (Exception, SystemExit) as error:
        if not hasattr(error, "exit_code"):  # typer brings a copy of click, or not
            raise
        str(error)


@cache
def _programs() -> Mapping[str, Any]:
    return {"outbox": typer.main.get_command(outbox.cli.app), "consumer": typer.main.get_command(consumer.cli.app)}


def show(texts: Sequence[str | None], number: int, parts: Sequence[bytes]) -> None:
    """An operator looks at a dead letter: nothing in it is a command to his terminal."""
    topic, kind, key, error = texts
    now = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
    letter = FailedMessage(
        number, None, topic or "", kind, key, number, "undecodable", error, error, number, now, now, topic or "", "1-1"
    )
    json.dumps([failure_record(letter), field_records(field_pairs(parts), payload=True)])
    lines = [failure_line(letter), *dead_letter_lines("readers", letter, parts, payload=True)]
    assert all(map(str.isprintable, lines))


def _must_be_storable(text: str) -> None:
    """As PostgreSQL's text."""
    assert "\0" not in text.encode().decode()


# --- inputs: valid ones, broken ----------------------------------------------------------------------------------------------

#: Of which most have broken a parser somewhere.
ODD = [
    b"", b" ", b"\0", b"\xff\xfe", b"\xed\xa0\x80", b"\xc0\x80", "\u202e\u2028".encode(), "٣".encode(), "²".encode(), b"\x1b[2J", b"\r\n",
    b"-1", b"+1", b"1_0", b"0x10", b"1e3", b"1e400", b"NaN", b"-Infinity", b"9" * 18, b"9" * 19, b"9" * 5000, b"18446744073709551616",
    b"null", b"{}", b"[]", b'"\\ud800"', b'"\\u0000"', b'{"amount": 1, "amount": "2"}', b"[" * 3000, b'{"a":' * 3000, b"[1" + b"]" * 9,
    b"0000-00-00T00:00:00Z", b"9999-12-31T23:59:59.999999-23:59", b"0001-01-01T00:00:00+23:59", b"2026-02-30", b"2026-01-01T25:00Z",
    b"{" + ID.encode() + b"}", b"urn:uuid:" + ID.encode(), b"00000000-0000-0000-0000-000000000000", b"ffffffff-ffff-7fff-bfff-ffffffffffff",
    b"application/json; charset=utf-16", b"APPLICATION/x+JSON", b"text/plain", b"x" * 201, b"x" * 70_000, "é".encode() * 101,
    b"%s%n{0}", b"'; DROP TABLE outbox; --", b"s3cret", b"../../etc", b"queue/", b"a:b", b"{a}",
]  # fmt: skip

_ENTRY = {
    b"data": b'{"amount":5,"street":"Elm","name":"Ann"}', b"id": ID.encode(), b"type": b"paid", b"subject": b"w1", b"version": b"7",
}  # fmt: skip
_MORE = {
    b"datacontenttype": b"application/json", b"time": b"2026-01-02T03:04:05.678901Z", b"source": b"shop", b"batch": b"7:abcdef01",
    b"traceparent": b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", b"specversion": b"1.0", b"runat": b"2026-01-02T03:04:05Z",
    b"priority": b"high", b"lifo": b"1", b"tenant": b"t1",
}  # fmt: skip


def broken(chance: Random, value: bytes) -> bytes:
    """One thing about it is wrong, or odd."""
    odd, place = chance.choice(ODD), chance.randrange(len(value) + 1)
    match chance.randrange(6):
        case 0:
            return odd
        case 1:
            return value[:place]
        case 2:
            return value[:place] + odd + value[place:]
        case 3:
            return value[:place] + chance.randbytes(chance.randrange(1, 5)) + value[place + 1 :]
        case 4:
            return value * chance.choice((2, 2, 50))
    return value.swapcase()


def some_fields(chance: Random, usual: Mapping[bytes, bytes], more: Mapping[bytes, bytes]) -> list[bytes]:
    """Names and values in turn: some are missing, broken, there twice, or under another's name."""
    pairs = [*usual.items(), *(chance.sample([*more.items()], chance.randrange(3)))]
    for _ in range(chance.choice((0, 1, 1, 1, 2, 3))):
        place = chance.randrange(len(pairs))
        field, value = pairs[place]
        match chance.randrange(8):
            case 0:
                del pairs[place]
                if not pairs:
                    return []
            case 1:
                pairs.insert(chance.randrange(len(pairs)), (field, broken(chance, value)))
            case 2:
                pairs[place] = broken(chance, field), value
            case 3:
                pairs[place] = chance.choice(pairs)[0], value
            case _:
                pairs[place] = field, broken(chance, value)
    return [part for pair in pairs for part in pair]


def an_entry(chance: Random) -> tuple[Any, ...]:
    usual = an_event_as_sent(chance, b"paid", b"moved", b"met", b"send")
    return chance.choice(("payments", "payments:3", "queue/mail")), some_fields(chance, usual, _MORE)


def an_event_as_sent(chance: Random, *types: bytes) -> dict[bytes, bytes]:
    return {**_ENTRY, b"id": str(uuid.UUID(int=chance.getrandbits(128))).encode(), b"type": chance.choice(types)}


#: What is no text, or no good one, and what JSON cannot hold.
VALUES = [
    None, True, 0, -1, 2**63, 2**70, 10**4100, 1.5, 1e400, -0.0, "", "\0", "\ud800", "x" * 201, "é" * 200, "a:b", "queue/x", "queue/", b"", b"{", b"[1]",
    Decimal("1.10"), Decimal("NaN"), Decimal("1E+9999"), uuid.UUID(ID), datetime.date(2026, 1, 2), datetime.datetime(2026, 1, 2),
    datetime.datetime.max.replace(tzinfo=datetime.timezone(datetime.timedelta(hours=-12))),
    datetime.datetime.min.replace(tzinfo=datetime.timezone(datetime.timedelta(hours=12))), datetime.timedelta.max, datetime.timedelta(-1),
    (), [], {}, {1: 2}, {"\ud800": 1}, {"x": "\n"}, {"id": "x"}, {"runat": "x"}, {f"h{n}": "x" for n in range(33)}, {"h": "é" * 600}, {1, 2}, Exception, ...,
]  # fmt: skip


def a_value(chance: Random, depth: int = 0) -> Any:
    """Odd, or with something odd in it, as deep as it may be."""
    match chance.randrange(5 if depth < 4 else 3):
        case 3:
            return {chance.choice(("amount", "ü", "", "a.b")): a_value(chance, depth + 1) for _ in range(2)}
        case 4:
            return [a_value(chance, depth + 1) for _ in range(chance.choice((1, 1, 3)))]
    return chance.choice(VALUES)


def an_event(chance: Random) -> tuple[Any, ...]:
    kind = chance.choice((Event, Event, Job))
    fields: dict[str, Any] = {
        "type": "paid", "payload": {"amount": 5, "items": ["é", 1.5, None]}, "id": uuid.UUID(int=chance.getrandbits(128)),
        "queue" if kind is Job else "topic": "mail",
    }  # fmt: skip
    others = {
        "key": "w1", "version": 7, "time": datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC), "source": "shop", "headers": {"tenant": "t1"},
        "content_type": "text/plain", **({"run_at": datetime.timedelta(1), "priority": "high", "lifo": True} if kind is Job else {}),
    }  # fmt: skip
    fields |= dict(chance.sample([*others.items()], chance.randrange(len(others))))
    for _ in range(chance.choice((0, 1, 1, 2))):
        place = chance.choice([*fields, *others])
        fields[place] = a_value(chance)
    return kind, fields


def a_text(chance: Random, valid: str) -> str:
    """As the operating system hands it over: no NUL, and what is no UTF-8 as lone surrogates."""
    return os.fsdecode(broken(chance, valid.encode()).replace(b"\0", b""))


_VALID = {
    "DATABASE_URL": "postgresql://app:s3cret@db/shop?sslmode=require", "REDIS_URL": "redis://:s3cret@cache:6379/0",
    "OUTBOX_LANES": "payments=8,orders=2",
}  # fmt: skip


def an_environment(chance: Random) -> tuple[Any, ...]:
    kind = chance.choice((RelaySettings, ConsumerSettings, DashboardSettings))
    variables = [*map(kind.variable, kind.model_fields)]
    changed = {
        name: a_text(chance, _VALID.get(name, "10")) for name in chance.sample(variables, chance.randrange(1, 4))
    }
    return kind, _VALID | changed


def words(chance: Random) -> tuple[Any, ...]:
    """A command with some of its options, of which one is odd or not there."""
    program = chance.choice(("outbox", "consumer"))
    found, line = _programs()[program], list[str]()
    while commands := getattr(found, "commands", None):
        line.append(name := chance.choice([*commands]))
        found = commands[name]
    for parameter in chance.sample(found.params, chance.randrange(len(found.params) + 1)):
        options = [*parameter.opts[:1]] if parameter.opts[0].startswith("-") else []
        line += [*options, chance.choice(("1", "payments", "2026-01-02", "a:b"))]
    if line and chance.random() < 0.8:
        place = chance.randrange(len(line))
        line[place : place + 1] = chance.choice(([], [a_text(chance, line[place])], [line[place]] * 2))
    return program, [word for word in line if word not in ("--help", "--version")]


def a_letter(chance: Random) -> tuple[Any, ...]:
    texts = [chance.choice((None, broken(chance, b"payments").decode(errors="ignore"))) for _ in range(4)]
    return texts, chance.choice((0, 7, 2**63 - 1)), some_fields(chance, _ENTRY, _MORE)[chance.randrange(2) :]


class Way(NamedTuple):
    """How an input is made, where it goes, and how many of a thousand go there."""

    make: Callable[[Random], tuple[Any, ...]]
    take: Callable[..., None]
    share: int


WAYS = {
    "entries": Way(an_entry, receive, 735),
    "events": Way(an_event, produce, 239),
    "letters": Way(a_letter, show, 20),
    "commands": Way(words, command, 5),
    "settings": Way(an_environment, configure, 1),
}


class Input(NamedTuple):
    """Known by its name: ``entries:123456``."""

    way: str
    number: int

    def __str__(self) -> str:
        return f"{self.way}:{self.number}"

    @property
    def arguments(self) -> tuple[Any, ...]:
        return WAYS[self.way].make(Random(self.number))

    def fails(self) -> str:
        """What is wrong with how it is taken; nothing if nothing is."""
        signal.setitimer(signal.ITIMER_REAL, MOST_SECONDS)
        try:
            WAYS[self.way].take(*self.arguments)
        except Exception as error:
            return f"{type(error).__name__}: {error}"[:300]
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        return ""


def inputs(seed: int) -> Iterator[Input]:
    """Without end; the same ones for the same seed."""
    ways = [name for name, way in WAYS.items() for _ in range(way.share)]
    Random(0).shuffle(ways)
    number = seed << 40
    while True:
        for way in ways:
            yield Input(way, number)
            number += 1


# --- the program -------------------------------------------------------------------------------------------------------------


def try_all(some: Iterable[Input], say: Callable[[int, int], None] = lambda *_: None) -> list[str]:
    """What fails, as lines for a test; the first of each kind. `say` hears every second how many were tried, and failed."""
    failures: dict[tuple[str, str], str] = {}
    tried, due = 0, time.monotonic() + 1
    before = signal.signal(signal.SIGALRM, _too_long)
    try:
        for each in some:
            tried += 1
            if error := each.fails():
                way, (kind, _, _) = WAYS[each.way], error.partition(":")
                failures.setdefault((each.way, kind), f"fuzz.{way.take.__name__}{each.arguments!r}  # {each}: {error}")
            if time.monotonic() >= due:
                due += 1
                say(tried, len(failures))
    finally:
        signal.signal(signal.SIGALRM, before)
    return [*failures.values()]


def _too_long(*_: object) -> None:
    raise TimeoutError(f"took more than {MOST_SECONDS} s")


def through_a_consumer(bench: RelayHarness, number: int, seed: int) -> tuple[list[str], dict[str, int]]:
    """Broken entries, and a good one after each, in a stream that a real consumer reads. Then its dead letters are tried again.

    Returns:
        What is wrong, and what became of how many.
    """
    bench.make_tables()
    chance, good = Random(seed), set[str]()
    with bench.redis.pipeline(transaction=False) as pipeline:
        for _ in range(number):
            usual = an_event_as_sent(chance, b"credited")
            good.add(usual[b"id"].decode())
            odd = some_fields(chance, an_event_as_sent(chance, b"credited", b"limited"), _MORE)
            for parts in filter(None, (odd, [part for pair in usual.items() for part in pair])):
                pipeline.execute_command("XADD", bench.key(), "*", *parts)
        pipeline.execute()
    quick = {"CONSUMER_NO_HANDLER_SECONDS": "0.5", "CONSUMER_CHECK_SECONDS": "0.2"}
    process = bench.start(*bench.consumer, CONSUMER_DEAD_LETTER_LIMIT="0", **quick)  # else it pauses, rightly

    def all_has_ended() -> bool:
        (group,) = bench.redis.xinfo_groups(bench.key())
        waiting = bench.one("SELECT count(*) FROM public.message_failures")
        return (group["lag"], group["pending"], waiting) == (0, 0, 0)

    def ends() -> Counter[str]:
        return Counter(dict(bench.db.execute("SELECT outcome, count(*) FROM public.processed_messages GROUP BY 1")))

    wrong = []
    patience = 60 + number / 10
    eventually(
        all_has_ended, patience, "every entry is acknowledged, and none waits", ignoring=(redis.RedisError, ValueError)
    )
    memory, dead = _resident_bytes(process.pid), bench.dead()
    again = bench.start("consumer", "dead", "requeue", ledger.name, "--all", "--yes")
    if code := again.wait():
        wrong.append(f"consumer dead requeue ended with {code}")
    eventually(all_has_ended, patience, "what was requeued has ended")
    if missing := good - {name for name, times in bench.effects().items() if times == 1}:
        wrong.append(f"{len(missing)} good events were not applied once")
    letters = {row[0] for row in bench.db.execute("SELECT stream_id FROM public.dead_letters WHERE event_id IS NULL")}
    known = {row[0] for row in bench.db.execute("SELECT event_id::text FROM public.processed_messages")}
    for receipt, fields in bench.redis.xrange(bench.key()):
        try:
            is_there = str(decode(TOPIC, fields).id) in known
        except UndecodableEntry:
            is_there = receipt.decode() in letters
        if not is_there:
            wrong.append(f"entry {receipt.decode()} is neither done nor a dead letter: {fields!r}")
    if process.poll() is not None:
        wrong.append(f"the consumer ended with {process.returncode}")
    if (grown := _resident_bytes(process.pid) - memory) > MOST_BYTES:
        wrong.append(f"the consumer grew by {grown >> 20} MiB")
    return wrong, {"entries": bench.length(), "applied": ends()["applied"], "dead letters": dead}


def _resident_bytes(process: int) -> int:
    return (
        int(subprocess.run(["ps", "-o", "rss=", "-p", str(process)], capture_output=True, text=True).stdout or 0) << 10
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.proof.fuzz", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("inputs", nargs="?", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1, help="other inputs")
    parser.add_argument("--entries", type=int, default=2500, help="broken entries for a real consumer")
    parser.add_argument("--record", action="store_true", help="note the figures in the documentation")
    given = parser.parse_args()
    begun = time.monotonic()

    def say(tried: int, failures: int) -> None:
        rate = tried / (time.monotonic() - begun)
        line = f"{tried:,} of {given.inputs:,} inputs, {rate:,.0f} a second, {failures} kinds of failures"
        print(f"\r{line}", end="", file=sys.stderr, flush=True)

    gc.freeze()  # what is loaded by now stays
    some = inputs(given.seed)
    wrong = try_all(islice(some, given.inputs // 10), say)
    memory = _resident_bytes(os.getpid())
    wrong += try_all(
        islice(some, given.inputs - given.inputs // 10), lambda n, failed: say(n + given.inputs // 10, failed)
    )
    if (grown := _resident_bytes(os.getpid()) - memory) > MOST_BYTES:
        wrong.append(f"this process grew by {grown >> 20} MiB")
    seconds = time.monotonic() - begun
    print(
        f"\r{given.inputs:,} inputs in {seconds:.0f} s, {given.inputs / seconds:,.0f} a second; now a real consumer",
        flush=True,
    )
    with PostgresServer() as postgres, ValkeyServer() as valkey:
        for branch in ("outbox", "consumer"):
            schemas.upgrade(postgres.url, branch)  # type: ignore[arg-type]
        with RelayHarness(postgres.url, valkey.url) as bench:
            found, ends = through_a_consumer(bench, given.entries, given.seed)
    wrong += found
    print(", ".join(f"{number:,} {what}" for what, number in ends.items()))
    print("\n".join(wrong) or "all of it was taken or refused in order")
    if given.record:
        through = {f"{what} of a real consumer": number for what, number in ends.items()}
        record_figures("fuzz", {"inputs": given.inputs, **through, "failures": len(wrong)})
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
