"""Deliveries, failures and jobs in `consumer.testing`. test_rehearsal.py compares it with the worker."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Reject, Retry
from consumer.testing import Rehearsal, envelope
from outbox import Event, Job, record, record_async
from outbox.errors import HandlerTimeout, PayloadMismatch
from tests.consumer.testing.rehearsals import effects, event
from tests.consumer.testing.rehearsals import engine as engine
from tests.consumer.testing.rehearsals import wallet as wallet


@dataclass
class Price:
    price: Decimal


# --- deliveries ----------------------------------------------------------------------------------------------------


def test_each_event_is_delivered_twice_and_applied_once(wallet: Consumer) -> None:
    seen: list[int] = []
    wallet.on("credited")(lambda event, session: seen.append(event.payload))
    result = Rehearsal(wallet).deliver(*(event(payload=n) for n in range(20)))
    assert sorted(seen) == list(range(20))
    assert result.outcomes == {"applied": 20}
    assert result.deliveries == {"applied": 20, "duplicate": 20}


@pytest.mark.parametrize("times", [1, 2])
def test_shuffling_reverses_each_key_except_with_key_order(wallet: Consumer, times: int) -> None:
    seen: list[Envelope] = []
    wallet.on("credited")(lambda event, session: seen.append(event))
    wallet.on("ordered", order=Order.KEY)(lambda event, session: seen.append(event))
    types = {"a": ["credited"] * 3, "b": ["credited"] * 3, "c": ["ordered"] * 3, "d": ["ordered", "credited"]}
    events = [event(type, n, key) for key in types for n, type in enumerate(types[key])]
    interleavings = set()
    for seed in range(4):
        seen.clear()
        Rehearsal(wallet).deliver(*events, times=times, seed=seed)
        by_key = {key: [each.payload for each in seen if each.key == key] for key in types}
        assert by_key == {"a": [2, 1, 0], "b": [2, 1, 0], "c": [0, 1, 2], "d": [1, 0]}
        interleavings.add(tuple(each.key for each in seen))
    assert len(interleavings) > 1


@pytest.mark.long
def test_order_is_random_and_reproducible_by_seed(wallet: Consumer, capsys: pytest.CaptureFixture[str]) -> None:
    seen: list[int] = []
    wallet.on("credited")(lambda event, session: seen.append(event.payload))

    def order(**options: Any) -> list[int]:
        seen.clear()
        Rehearsal(wallet).deliver(*(event(payload=n, key=None) for n in range(30)), **options)
        return seen.copy()

    assert order() != order()
    assert order(seed=7) == order(seed=7) != order(seed=8)
    assert "seed=7" in capsys.readouterr().out
    assert order(shuffled=False) == list(range(30))
    assert "seed" not in capsys.readouterr().out


def test_ledger_persists_between_calls(wallet: Consumer) -> None:
    wallet.on("moved", order=Order.LATEST)(lambda event, session: None)
    rehearsal = Rehearsal(wallet)
    first, late, again = event("moved", version=5), event("moved", version=4), event("moved", version=6)
    assert rehearsal.deliver(first).outcomes == {"applied": 1}
    result = rehearsal.deliver(first, late, again, shuffled=False)
    assert [result.outcome(e) for e in (first, late, again)] == ["duplicate", "stale", "applied"]
    assert result.outcome(event()) is None


@pytest.mark.long
def test_sequence_is_applied_in_order_for_any_delivery_order(wallet: Consumer) -> None:
    seen: list[int | None] = []
    wallet.on("step", order=Order.NEXT)(lambda event, session: seen.append(event.version))
    rehearsal = Rehearsal(wallet)
    for seed in range(20):
        seen.clear()
        steps = [event("step", key=str(seed), version=version) for version in (1, 2, 3, 5)]
        result = rehearsal.deliver(*steps, seed=seed)
        assert seen == [1, 2, 3], f"seed {seed}"
        assert [w.event.version for w in result.waiting if w.event.key == str(seed)] == [5]
        assert result.outcome(steps[3]) == "parked"
        rehearsal.deliver(event("step", key=str(seed), version=4))
        assert seen == [1, 2, 3, 4, 5], f"seed {seed}"


def test_unhandled_event_is_reported_and_runs_once_handled(wallet: Consumer) -> None:
    wallet.ignore("boring")
    rehearsal, odd = Rehearsal(wallet), event("odd")
    result = rehearsal.deliver(odd, event("boring"), strict=False)
    assert result.outcomes == {"parked": 1, "ignored": 1}
    assert [(w.event.type, w.reason) for w in result.waiting] == [("odd", "no_handler")]
    with pytest.raises(AssertionError, match="other .* waits: no_handler"):
        rehearsal.deliver(event("other"))
    wallet.on("odd")(lambda event, session: None)
    result = rehearsal.deliver()
    assert (result.outcome(odd), [w.event.type for w in result.waiting]) == ("applied", ["other"])


def test_batch_sizes_vary(wallet: Consumer) -> None:
    sizes: list[int] = []
    wallet.on_batch("credited")(lambda events, session: sizes.append(len(events)))
    Rehearsal(wallet).deliver(*(event(payload=n) for n in range(50)), shuffled=False)
    assert sizes == [50]
    for seed in range(5):
        Rehearsal(wallet).deliver(*(event(payload=n) for n in range(50)), seed=seed)
    assert sum(sizes) == 300
    assert len(set(sizes)) > 3


# --- failures ------------------------------------------------------------------------------------------------------


def test_failing_handler_fails_the_test_with_its_error(wallet: Consumer) -> None:
    @wallet.on("credited")
    def credit(event: Any, session: Any) -> None:
        raise ZeroDivisionError("by zero")

    poison = event()
    with pytest.raises(ZeroDivisionError, match="by zero") as caught:
        Rehearsal(wallet).deliver(poison, seed=3)
    (note,) = caught.value.__notes__
    assert str(poison.id) in note
    assert "seed=3" in note


def test_failures_follow_the_retry_policy(wallet: Consumer) -> None:
    tries: list[str] = []

    @wallet.on("credited")
    def credit(event: Any, session: Any) -> None:
        tries.append(event.payload)
        if event.payload == "bad" or (event.payload == "flaky" and tries.count("flaky") < 3):
            raise ValueError(event.payload)

    good, bad, flaky = events = [event(payload=payload) for payload in ("good", "bad", "flaky")]
    result = Rehearsal(wallet).deliver(*events, strict=False)
    assert [result.outcome(e) for e in (good, bad, flaky)] == ["applied", "dead", "applied"]
    assert [f.attempt for f in result.failures if f.event.id == bad.id] == [1, 2, 3]
    assert [f.attempt for f in result.failures if f.event.id == flaky.id] == [1, 2]
    assert all(isinstance(f.error, ValueError) for f in result.failures)
    assert [(d.event.id, d.reason) for d in result.dead] == [(bad.id, "attempts")]
    assert "ValueError: bad" in str(result.dead[0].error)
    assert tries.count("good") >= 1, "a savepoint rollback may repeat the call"


def test_rejection_dead_letters_and_transient_error_waits(wallet: Consumer) -> None:
    down = True

    @wallet.on("credited", retry=Retry(attempts=2, retry_on=(ConnectionError,)))
    def credit(event: Any, session: Any) -> None:
        if event.payload == "never":
            raise Reject("never")
        if down:
            raise ConnectionError("no service")

    rehearsal, never, later = Rehearsal(wallet), event(payload="never"), event(payload="later")
    result = rehearsal.deliver(never, later, strict=False)
    assert [(d.event.id, d.reason) for d in result.dead] == [(never.id, "rejected")]
    assert [(w.event.id, w.reason) for w in result.waiting] == [(later.id, "failed")]
    down = False
    assert rehearsal.deliver(never).outcomes == {"duplicate": 1, "applied": 1}


def test_ordering_requires_keys_and_versions(wallet: Consumer) -> None:
    wallet.on("moved", order=Order.LATEST)(lambda event, session: None)
    with pytest.raises(AssertionError, match="was dead-lettered: no_version"):
        Rehearsal(wallet).deliver(event("moved"))


def test_payload_mismatch_names_the_path(wallet: Consumer) -> None:
    @wallet.on("credited")
    def credit(event: Envelope[int], session: None) -> None: ...

    with pytest.raises(AssertionError, match="dead-lettered.*payload: .*`int`.*`str`"):
        Rehearsal(wallet).deliver(event(payload="5"))


def test_frozen_dataclass_exception_is_raised_unchanged(wallet: Consumer) -> None:
    @dataclass(frozen=True)
    class Declined(Exception):
        reason: str

    @wallet.on("credited")
    def credit(event: Any, session: Any) -> None:
        raise Declined("limit")

    with pytest.raises(Declined):
        Rehearsal(wallet).deliver(event())


# --- envelopes -----------------------------------------------------------------------------------------------------


def test_envelope_matches_the_delivered_event() -> None:
    at = datetime(2026, 3, 1, 12, 0, 0, 1, tzinfo=timezone(timedelta(hours=3)))
    made = Event(
        topic="wallets", type="credited", key="ä", version=3, time=at, headers={"traceparent": "00"}, source="/app",
        payload={"n": 2**70, "price": Decimal("0.10"), "ids": (uuid.UUID(int=1),)},
    )  # fmt: skip
    got = envelope(made, delivery_count=2)
    assert got.payload == {"n": 2**70, "price": "0.10", "ids": [str(uuid.UUID(int=1))]}
    assert (got.id, got.topic, got.type, got.key, got.version) == (made.id, "wallets", "credited", "ä", 3)
    assert (got.time, got.source, got.headers, got.delivery_count) == (at, "/app", {"traceparent": "00"}, 2)
    assert got.time is not None
    assert got.time.tzinfo == UTC
    assert got.data == made.data
    derived = envelope(Event(topic="wallets", type="x", payload=1, id=got.derived_id("x")))
    assert derived.time is not None, "recorded events always have a time"


def test_envelope_decodes_the_requested_payload_type() -> None:
    assert envelope(event(payload={"price": "0.10"}), Price).payload == Price(Decimal("0.10"))
    assert envelope(event(payload=5), int, delivery_count=2).payload == 5
    with pytest.raises(PayloadMismatch, match=r"payload\.price: Expected `decimal`, got `null`"):
        envelope(event(payload={"price": None}), Price)


# --- handler kinds ---------------------------------------------------------------------------------------------------


@dataclass
class Amount:
    n: int


def test_async_and_typed_handlers_are_called_as_in_production(wallet: Consumer, engine: sa.Engine) -> None:
    @wallet.on("credited", timeout_seconds=60)
    async def credit(event: Envelope[Amount], session: AsyncSession) -> None:
        await asyncio.sleep(0)
        await session.execute(sa.text("INSERT INTO effect VALUES ('a', :n)"), {"n": event.payload.n})
        await record_async(session, Event(topic="receipts", type="receipt", payload=event.payload.n))
        if event.payload.n == 3:
            raise ValueError

    @wallet.on_batch("debited")
    async def debit(events: list[Envelope[Amount]], session: AsyncSession) -> None:
        await session.execute(
            sa.text("INSERT INTO effect VALUES ('b', :n)"), [{"n": event.payload.n} for event in events]
        )

    events = [event(payload={"n": n}) for n in range(5)]
    odd, batch = event(payload={"n": "one"}), [event("debited", {"n": n}) for n in (1, 2)]
    result = Rehearsal(wallet, lambda: Session(engine)).deliver(*events, odd, *batch, strict=False)
    assert effects(engine) == [("a", 0), ("a", 1), ("a", 2), ("a", 4), ("b", 1), ("b", 2)]
    assert sorted(e.payload for e in result.recorded) == [0, 1, 2, 4]
    assert sorted((d.event.id, d.reason) for d in result.dead) == sorted(
        [(events[3].id, "attempts"), (odd.id, "payload")]
    )


def test_async_handler_receives_the_mock_unchanged(wallet: Consumer) -> None:
    seen: list[Any] = []

    @wallet.on("credited")
    async def credit(event: Any, session: Any) -> None:
        await asyncio.sleep(0)
        seen.append(session)

    Rehearsal(wallet, lambda: "fake").deliver(event())
    assert seen == ["fake"]


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_timeout_fails_the_event(wallet: Consumer) -> None:
    @wallet.on("credited", timeout_seconds=0.01)
    def credit(event: Any, session: Any) -> None:
        while True:
            pass

    with pytest.raises(HandlerTimeout):
        Rehearsal(wallet).deliver(event())


# --- jobs ----------------------------------------------------------------------------------------------------------


def test_jobs_are_rehearsed_including_delayed_jobs_from_handlers() -> None:
    """Events recorded by one consumer are delivered to the next."""
    wallet, mailer = Consumer("wallet", topics=["wallets"]), Consumer("mailer", queues=["mail"])
    sent: list[Any] = []

    @wallet.on("credited")
    def credit(event: Envelope, session: Session) -> None:
        for name, later in (("receipt", None), ("survey", timedelta(days=2))):
            record(session, Job(
                queue="mail", type=name, payload={"to": event.key}, id=event.derived_id(name), run_at=later,
                priority="low", lifo=True, headers={"tenant": "t1"},
            ))  # fmt: skip

    @mailer.job("receipt")
    @mailer.job("survey")
    def send(job: Envelope, session: Session) -> Any:
        sent.append((job.type, job.payload["to"], job.topic, dict(job.headers), job.run_at))
        return {"message": job.type}

    recorded = Rehearsal(wallet, lambda: Session(sa.create_engine("sqlite://"))).deliver(event()).recorded
    assert [type(job) for job in recorded] == [Job, Job]
    receipt, survey = recorded
    assert isinstance(survey, Job)
    assert isinstance(survey.run_at, datetime)
    assert timedelta(days=1) < survey.run_at - datetime.now(UTC) < timedelta(days=3)
    assert (survey.queue, survey.priority, survey.lifo, survey.headers) == ("mail", "low", True, {"tenant": "t1"})

    result = Rehearsal(mailer).deliver(*recorded)
    assert result.outcomes == {"applied": 2}
    assert result.deliveries == {"applied": 2, "duplicate": 2}
    assert sorted(sent) == [
        ("receipt", "a", "queue/mail", {"tenant": "t1"}, None),
        ("survey", "a", "queue/mail", {"tenant": "t1"}, survey.run_at),
    ]
    assert result.returned == {receipt.id: {"message": "receipt"}, survey.id: {"message": "survey"}}


def test_jobs_are_retried_and_result_size_is_limited() -> None:
    mailer = Consumer("mailer", queues=["mail"], retry=Retry(attempts=2))
    results: Iterator[Any] = iter([ValueError("not now"), "x" * 70_000])

    @mailer.job("send")
    def send(job: Envelope, session: Any) -> Any:
        result = next(results)
        if isinstance(result, Exception):
            raise result
        return result

    job = Job(queue="mail", type="send", payload=None)
    result = Rehearsal(mailer).deliver(job, strict=False)
    assert result.outcome(job) == "applied"
    assert [failed.attempt for failed in result.failures] == [1]
    assert result.returned == {}  # the job still succeeds
