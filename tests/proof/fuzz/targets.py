"""The functions under test. Each takes an input and must not raise."""

from __future__ import annotations

import datetime
import io
import json
import os
import unicodedata
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from typing import Any

import msgspec
import pydantic
import sqlalchemy
import typer

import consumer.cli
import outbox.cli
from consumer import Consumer, Envelope, Order
from consumer.ledger import FailedMessage
from consumer.operations.views import dead_letter_lines, failure_line, failure_record, field_pairs, field_records
from consumer.processing import decoding
from consumer.processing.failures.policy import ProcessingLimits
from consumer.settings import ConsumerSettings
from consumer.testing import envelope
from outbox import Event
from outbox.envelope import MAX_NAME, MAX_VERSION, is_queue
from outbox.errors import InvalidEvent, SettingsError
from outbox.settings import RelaySettings
from outbox.transport.stream.replies import parse_deliveries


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


def ignore(event: Envelope, session: sqlalchemy.orm.Session) -> None: ...
def pay(event: Envelope[Payment], session: sqlalchemy.orm.Session) -> None: ...
def move(event: Envelope[Address], session: sqlalchemy.orm.Session) -> None: ...
def meet(event: Envelope[Person], session: sqlalchemy.orm.Session) -> None: ...


readers, workers = Consumer("readers", topics=["payments"]), Consumer("workers", queues=["mail"])
readers.on("paid", order=Order.ANY)(pay)
readers.on("moved", order=Order.LATEST)(move)
readers.on("met", order=Order.NEXT)(meet)
workers.job("send")(ignore)


def receive(stream: str, parts: Sequence[bytes]) -> None:
    """Decode a stream entry. The result must be storable in PostgreSQL."""
    (delivery,) = parse_deliveries(stream, [(b"1-1", parts)])
    item = decoding.decode(delivery, workers if is_queue(stream) else readers, ProcessingLimits())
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
    found, rest = programs()[program], list(words)
    try:
        with redirect_stdout(io.StringIO()):  # help
            while hasattr(found, "resolve_command"):
                context = found.make_context(program, rest, parent=context)
                _, found, rest = found.resolve_command(context, [*context._protected_args, *context.args])
            found.make_context(program, rest, parent=context)
    except (Exception, SystemExit) as error:
        if not hasattr(error, "exit_code"):  # certain Typer versions vendor Click, so the class varies
            raise
        str(error)


@cache
def programs() -> Mapping[str, Any]:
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
    # A payload keeps unassigned and private characters, which may be newer emoji or icons, and its spaces and joiners.
    characters = set("".join(lines)) - {"\u200c", "\u200d"}
    assert not {unicodedata.category(character) for character in characters} & {"Cc", "Cf", "Cs", "Zl", "Zp"}


def _must_be_storable(text: str) -> None:
    """Assert that the string is valid as PostgreSQL text."""
    assert "\0" not in text.encode().decode()
