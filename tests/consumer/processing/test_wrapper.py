"""The ``around`` wrapper."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Execute, Reject
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from outbox import Event, Job
from outbox.errors import HandlerTimeout, SettingsError
from tests.consumer.processing.invocation import Account, Failures, balance, credit, delivery
from tests.consumer.processing.invocation import engine as engine

tenant: ContextVar[str | None] = ContextVar("tenant", default=None)
SETTING = "SELECT current_setting('app.tenant')"


@pytest.mark.parametrize("kind", ["sync", "async", "raw", "batch"])
def test_context_reaches_the_handler_and_hooks(kind: str, engine: sqlalchemy.Engine) -> None:
    seen = dict[str, object]()
    app = Consumer("kinds", topics=["accounts"])

    def plain(event: object, session: Session) -> None:
        seen.update(variable=tenant.get(), setting=session.scalar(text(SETTING)))

    async def asynchronous(event: Envelope, session: AsyncSession) -> None:
        seen.update(variable=tenant.get(), setting=await session.scalar(text(SETTING)))

    def raw(event: Envelope, connection: Any) -> None:
        seen.update(variable=tenant.get(), setting=connection.execute(SETTING).fetchone()[0])

    handler: Any = {"async": asynchronous, "raw": raw}.get(kind, plain)
    (app.on_batch if kind == "batch" else app.on)("credited", raw=kind == "raw")(handler)

    @app.around
    def set_tenant(event: Any, session: Session) -> Iterator[None]:
        key = event[0].key if kind == "batch" else event.key
        tenant.set(key)
        for hook in ("before_commit", "before_flush", "after_commit"):
            sqlalchemy.event.listen(session, hook, lambda *_, hook=hook: seen.update({hook: tenant.get()}))
        session.execute(text("SELECT set_config('app.tenant', :key, true)"), {"key": key})
        session.add(Account(id="B"))
        yield
        session.close()  # as Flask-SQLAlchemy's teardown does

    assert Processor(app, engine).process([delivery("credited")]) == [Outcome.APPLIED]
    assert seen == dict.fromkeys(["variable", "setting", "before_commit", "before_flush", "after_commit"], "A")
    assert tenant.get() is None


def test_changes_after_the_yield_are_committed(engine: sqlalchemy.Engine) -> None:
    app = Consumer("kinds", topics=["accounts"])

    @app.around
    @contextmanager
    def add_bonus(event: Envelope, session: Session) -> Iterator[None]:
        yield
        session.get_one(Account, "A").balance += 10

    app.on("credited")(credit)
    assert Processor(app, engine).process([delivery("credited")]) == [Outcome.APPLIED]
    assert balance(engine) == 11


@dataclass(frozen=True)
class FrozenError(Exception):
    code: int


def raises_frozen(event: Envelope, session: Session) -> None:
    raise FrozenError(1)


@pytest.mark.parametrize(
    ("handler", "seconds", "error"),
    [
        (lambda event, session: 1 / 0, None, ZeroDivisionError),
        (raises_frozen, None, FrozenError),
        (lambda event, session: session.add(Account(id="A")), None, IntegrityError),
        (lambda *_: Execute(text("INSERT INTO accounts VALUES (:a, 0)"), {"a": "A"}), None, IntegrityError),
        (lambda event, session: session.execute(text("SELECT pg_sleep(60)")), 0.05, HandlerTimeout),
    ],
)  # fmt: skip
@pytest.mark.parametrize("reraise", [True, False])
def test_wrapper_sees_the_failure_and_cannot_suppress_it(
    handler: Any, seconds: float | None, error: type[Exception], reraise: bool, engine: sqlalchemy.Engine
) -> None:
    app, seen = Consumer("kinds", topics=["accounts"]), list[type]()
    app.on("credited", timeout_seconds=seconds)(handler)

    @app.around
    def track(event: Envelope, session: Session) -> Iterator[None]:
        try:
            yield
        except Exception as caught:
            seen.append(type(caught))
            if reraise:
                raise

    assert Processor(app, engine).process([delivery("credited")]) == [Outcome.RETRY]
    assert seen == [error]
    assert Failures(engine).waiting[0][0] in (error.__name__, "UniqueViolation")


def test_wrapper_that_fails_after_the_handler_rolls_it_back(engine: sqlalchemy.Engine) -> None:
    app = Consumer("kinds", topics=["accounts"])
    app.on("credited")(credit)

    @app.around
    def reject(event: Envelope, session: Session) -> Iterator[None]:
        yield
        raise Reject("unknown tenant")

    assert Processor(app, engine).process([delivery("credited")]) == [Outcome.DEAD]
    assert balance(engine) == 0


def test_rehearsal_wraps_every_kind_of_job() -> None:
    app, seen = Consumer("jobs", queues=["mail"]), list[object]()

    @app.around
    def set_tenant(job: Envelope, session: object) -> Iterator[None]:
        tenant.set(f"{job.type}: {session}")
        with suppress(LookupError):
            yield

    async def asynchronous(job: Envelope) -> None:
        seen.append(tenant.get())
        raise LookupError

    app.job("async")(asynchronous)
    app.job("sync")(lambda job: seen.append(tenant.get()))
    app.job("session")(lambda job, session: seen.append(tenant.get()))
    with pytest.raises(LookupError):
        Rehearsal(app, lambda: "mock").deliver(*(Job(queue="mail", type=name, payload=1) for name in app.types))
    assert set(seen) == {"async: None", "sync: None", "session: mock"}
    assert tenant.get() is None


def test_wrapper_that_does_not_yield_fails_the_event() -> None:
    def skip(event: Envelope, session: object) -> Iterator[None]:
        yield from ()

    wrappers: list[Any] = [skip, lambda event, session: None]
    for wrapper in wrappers:
        app = Consumer("kinds", topics=["t"])
        app.on("e")(lambda event, session: None)
        app.around(wrapper)
        assert Rehearsal(app).deliver(Event(topic="t", type="e", payload=1), strict=False).dead


def test_invalid_wrappers_are_rejected() -> None:
    async def asynchronous(event: Envelope, session: object) -> AsyncIterator[None]:
        yield

    app = Consumer("kinds", topics=["t"])
    invalid: list[Any] = [asynchronous, asynccontextmanager(asynchronous), lambda event: None, None]
    for function in invalid:
        with pytest.raises(SettingsError):
            app.around(function)
    app.around(lambda event, session: nullcontext())
    with pytest.raises(SettingsError, match="only one"):
        app.around(lambda event, session: nullcontext())
