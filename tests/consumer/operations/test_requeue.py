"""Dead-lettering and requeueing end to end, with a real relay, Redis and worker."""

from __future__ import annotations

import os
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Any

import psycopg
import pytest
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from consumer.cli import app
from consumer.ledger import Operations, Selection
from consumer.operations.dead_letters import choose, discard, requeue
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from tests.consumer.operations.shop import NAME, Shop
from tests.consumer.operations.shop import shop as shop
from tests.support import forkserver, loop_clock
from tests.support.cached_cli import invoke
from tests.support.relay_harness import ROOT, TOPIC, drain, note
from tests.support.waiting import eventually


@pytest.fixture
def resp3(database_url: str, redis_url: str, prefix: str) -> Iterator[Shop]:
    with Shop(database_url, f"{redis_url}?protocol=3", prefix) as created:
        yield created


@pytest.mark.long
@pytest.mark.parametrize("which", ["shop", "resp3"])
def test_requeued_events_get_all_attempts_and_take_effect_once(which: str, request: pytest.FixtureRequest) -> None:
    shop: Shop = request.getfixturevalue(which)
    ids = shop.write(3)
    shop.work(shop.wait_for_dead_letters(3))
    before = {letter["event_id"]: letter for letter in shop.letters()}
    assert {letter["event_id"]: (letter["reason"], letter["attempts"]) for letter in before.values()} == dict.fromkeys(
        ids, ("attempts", 2)
    )
    assert [str(event.id) for event in shop.seen].count(ids[0]) == 2
    shop.seen.clear()
    assert shop.requeue("--id", ids[0]) == 1, "still broken"
    shop.work(shop.wait_for_dead_letters(3))
    assert [str(event.id) for event in shop.seen] == [ids[0]] * 2, "all attempts again"
    again = {letter["event_id"]: letter for letter in shop.letters()}
    assert again.keys() == before.keys()
    for name, kept in {"first_failed_at": True, "attempts": True, "number": False, "last_failed_at": False}.items():
        assert (again[ids[0]][name] == before[ids[0]][name]) is kept, name
    assert shop.effects().total() == 0
    shop.broken = False
    assert shop.requeue("--id", ids[1]) == 1
    assert shop.requeue("--all") == 2
    assert shop.requeue("--all") == 0
    shop.work(shop.done(3))
    assert shop.requeue("--all") == 0
    assert (shop.effects(), shop.dead()) == (dict.fromkeys(ids, 1), 0)
    shop.redis.delete(shop.key(), f"{shop.key()}:relay")  # forces republishing
    shop.write(1)
    shop.work(shop.done(4))
    assert max(shop.effects().values()) == 1


@dataclass
class Exact:
    amount: int


@dataclass
class Fixed:
    amount: int | Decimal


@pytest.mark.long
def test_an_invalid_payload_is_applied_after_its_type_is_fixed(shop: Shop) -> None:
    """A requeued event is decoded with the annotation of the current handler."""
    shop.broken = False

    def deployed(wanted: type) -> Consumer:
        def handler(event: Any, session: Session) -> None:
            shop.handle(event, session)

        handler.__annotations__["event"] = Envelope[wanted]  # type: ignore[valid-type]
        created = Consumer(NAME, topics=[TOPIC])
        created.on("credited", order=Order.ANY)(handler)
        return created

    (fits,) = shop.write(1, payload={"amount": 5})
    (other,) = shop.write(1, payload={"amount": "0.30"})
    shop.work(lambda: shop.dead() == 1 and shop.done(1)(), deployed(Exact))
    assert shop.requeue("--reason", "payload") == 1, "not fixed yet"
    shop.work(lambda: shop.dead() == 1 and shop.is_idle(), deployed(Exact))
    (letter,) = shop.letters()
    assert (letter["event_id"], letter["reason"]) == (other, "payload")
    assert letter["error"].startswith("payload.amount: ")
    assert "0.30" not in letter["error"]
    assert shop.requeue("--reason", "payload") == 1
    shop.work(shop.done(2), deployed(Fixed))
    assert [(str(event.id), event.payload) for event in shop.seen] == [
        (fits, Exact(5)),
        (other, Fixed(Decimal("0.30"))),
    ]
    assert shop.dead() == 0


@pytest.mark.long
def test_an_unhandled_event_is_requeued_after_its_handler_is_deployed(shop: Shop) -> None:
    shop.broken = False
    first, new, last = shop.write(1) + shop.write(1, type="refunded") + shop.write(1)
    shop.work(lambda: shop.effects().total() == 2 and shop.dead() == 1, no_handler_seconds=0.3)
    (letter,) = shop.letters()
    assert (letter["event_id"], letter["reason"], letter["type"]) == (new, "no_handler", "refunded")
    assert shop.one("SELECT created_at - first_failed_at >= interval '0.3 s' FROM public.dead_letters")
    assert shop.requeue("--reason", "no_handler") == 1
    shop.work(shop.done(3), shop.consumer("credited", "refunded"))
    assert (shop.effects(), shop.dead()) == (dict.fromkeys([first, new, last], 1), 0)


@pytest.mark.long
def test_past_gap_skips_a_discarded_version(shop: Shop) -> None:
    """Version 2 fails permanently. Later versions are parked, dead-lettered, and then applied without it."""
    ids = [shop.write(1, version=version)[0] for version in (1, 2, 3, 4)]
    strict = failing_on(shop, ids[1])
    shop.work(lambda: shop.dead() == 1 and shop.waiting() == 2, strict)
    (second,) = shop.letters()
    result = invoke(
        app, ["dead", "discard", NAME, "--id", str(second["number"]), "--yes"], env={"DATABASE_URL": shop.database_url}
    )
    assert "2 later events" in result.stderr
    shop.db.execute("UPDATE public.message_failures SET give_up_at = now(), next_attempt_at = now()")
    shop.work(shop.wait_for_dead_letters(2), strict)
    assert {letter["reason"] for letter in shop.letters()} == {"gap"}
    assert shop.requeue("--all") == 2, "the gap remains"
    shop.work(
        lambda: (
            shop.waiting() == 2 and not shop.one("SELECT count(*) FROM public.message_failures WHERE reason <> 'gap'")
        ),
        strict,
    )
    shop.db.execute("UPDATE public.message_failures SET give_up_at = now(), next_attempt_at = now()")
    shop.work(shop.wait_for_dead_letters(2), strict)
    assert shop.requeue("--reason", "gap", "--past-gap") == 2
    shop.work(shop.done(3), strict)
    applied = [row[0] for row in shop.db.execute("SELECT version FROM public.effects")]
    assert applied == [1, 3, 4]


@pytest.mark.long
def test_restart_sequence_applies_the_events_of_a_recreated_key(shop):
    shop.broken = False
    consumer = shop.consumer(order=Order.NEXT)
    ids = [shop.write(1, version=version)[0] for version in (1, 2, 3, 1, 2)]
    shop.work(shop.wait_for_dead_letters(2), consumer)
    assert shop.requeue("--reason", "version_reused", "--restart-sequence") == 2
    shop.work(shop.done(5), consumer)
    assert [str(event.id) for event in shop.seen] == ids


def failing_on(shop: Shop, broken: str) -> Consumer:
    """A consumer with Order.NEXT whose handler fails with one event only."""
    created = Consumer(NAME, topics=[TOPIC], retry=Retry(2, 0.01, 0.01))

    @created.on("credited", order=Order.NEXT)
    def handle(event: Envelope, session: Session) -> None:
        shop.broken = str(event.id) == broken
        shop.handle(event, session)

    return created


@pytest.mark.extended
def test_concurrent_workers_and_operators_apply_or_discard_each_event_once(shop: Shop) -> None:
    """Two workers fail repeatedly, two operators requeue, and a third discards the events that always fail."""
    loop_clock.resume()  # the threads step the workers freely
    tries = Counter[str]()

    def fail_repeatedly(event: Envelope, session: Session) -> None:
        note(event, session)
        tries[str(event.id)] += 1
        if tries[str(event.id)] < 3 + event.id.int % 3 or str(event.id) in always_failing:
            raise ValueError("not yet")

    flaky = Consumer(NAME, topics=[TOPIC], retry=Retry(2, 0.01, 0.01))
    flaky.on("credited", order=Order.ANY)(fail_repeatedly)
    ids, discarded, stop, failures = shop.write(120), set[str](), threading.Event(), list[BaseException]()
    always_failing = set(ids[:10])
    drain(shop.relay())
    given: dict[str, Any] = {"database_url": shop.database_url, "redis_url": shop.redis_url, "key_prefix": shop.prefix}

    def start_thread(work: Callable[[], object]) -> threading.Thread:
        def run() -> None:
            try:
                while not stop.wait(0.01):
                    work()
            except BaseException as error:
                failures.append(error)
                stop.set()

        thread = threading.Thread(target=run)
        thread.start()
        return thread

    workers = [Worker(flaky, ConsumerSettings(**given, block_seconds=0.02, batch_size=20)) for _ in range(2)]
    operations = Operations(NAME)
    connections = [shop.connect(autocommit=True) for _ in range(3)]

    def again(connection: psycopg.Connection[Any]) -> None:
        if shop.effects().total() >= len(ids) - len(always_failing):
            return  # or the third operator could lose the race for the remaining dead letters indefinitely
        for _ in requeue(connection, operations, choose(connection, operations, Selection())):
            pass

    def discard_some() -> None:
        for event_id in always_failing - discarded:
            chosen = choose(connections[2], operations, Selection(events=(uuid.UUID(event_id),)))
            if sum(progress.done for progress in discard(connections[2], operations, chosen)):
                discarded.add(event_id)

    threads = [
        *(start_thread(worker.run_once) for worker in workers),
        *(start_thread(partial(again, c)) for c in connections[:2]),
        start_thread(discard_some),
    ]
    try:
        eventually(lambda: stop.is_set() or shop.effects().total() + len(discarded) >= len(ids), 90)
    finally:
        stop.set()
        for thread in threads:
            thread.join(60)
        for worker in workers:
            worker.close()
    assert failures == []
    assert shop.effects() == dict.fromkeys(set(ids) - discarded, 1)
    assert (discarded, shop.dead(), shop.waiting()) == (always_failing, 0, 0)
    outcomes = shop.db.execute("SELECT outcome, count(*) FROM public.processed_messages GROUP BY outcome").fetchall()
    assert dict(outcomes) == {"applied": 110, "dead": 10}


@pytest.mark.long
def test_an_event_discarded_with_forget_is_applied_on_replay(shop: Shop) -> None:
    ids = shop.write(2)
    shop.work(shop.wait_for_dead_letters(2))
    numbers = {letter["event_id"]: str(letter["number"]) for letter in shop.letters()}
    shop.broken = False
    shop.dead_command("discard", "--id", numbers[ids[0]], "--yes")
    shop.dead_command("discard", "--id", numbers[ids[1]], "--forget", "--yes")
    command = [sys.executable, "-m", "outbox", "replay", "--group", NAME, "--yes"]
    environment = {"DATABASE_URL": shop.database_url, "REDIS_URL": shop.redis_url, "OUTBOX_KEY_PREFIX": shop.prefix}
    forkserver.run(command, env=os.environ | environment, cwd=ROOT, check=True, capture_output=True, timeout=60)
    shop.write(1)
    shop.work(shop.done(2))
    assert shop.effects()[ids[1]] == 1
    assert shop.effects()[ids[0]] == 0


def test_dead_letter_commands_do_not_print_passwords() -> None:
    address = "postgresql+psycopg://somebody:S3cr3t%21%2540@127.0.0.1:1/db"
    environment = os.environ | {"DATABASE_URL": address}
    command = [sys.executable, "-m", "consumer", "dead", "requeue", NAME, "--all"]
    done = forkserver.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.startswith("error: ")
    assert len(done.stderr.splitlines()) == 1
    assert "S3cr3t" not in done.stderr
