"""Order.KEY: a failing event holds up only its key, which resumes in order."""

from __future__ import annotations

import json
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event as Signal

import pytest
import sqlalchemy
from sqlalchemy.pool import NullPool

from consumer import Consumer, Order, Reject, RetryLater
from consumer.ledger import Operations, Selection
from consumer.ledger.operator.inspection import summarize_failures
from consumer.operations import dead_letters
from consumer.operations.views import failure_record
from consumer.processing.outcomes import LOCKED
from consumer.processing.processor import Processor
from consumer.testing import Rehearsal
from consumer.testing.events import stream_fields
from consumer.worker.fetching import retries
from outbox import Event
from outbox.errors import SettingsError
from outbox.transport import Delivery, replay_stream
from tests.support.key_order import GROUP, TOPIC


def block(keys, worker):
    """Dead-letter event 2 of key a, and park events 3 and 4 behind it."""
    keys.errors["a", 2] = Reject("invalid")
    keys.add("a", 1, 2, 3, 4)
    keys.add("b", 1, 2)
    keys.expect({"a": [1], "b": [1, 2]}, worker)
    keys.run_until(lambda: keys.reasons() == ["key_blocked"] * 2 and keys.column("SELECT 1 FROM dead_letters"), worker)
    keys.errors.clear()


@pytest.mark.long
@pytest.mark.parametrize("error", [ValueError("bug"), RetryLater(0.01)], ids=["failure", "RetryLater"])
def test_retrying_event_holds_up_its_key_across_types(keys, error):
    worker = keys.worker(keys.consumer("changed", "closed"))
    keys.errors["a", 1] = error
    keys.add("a", 1, 2)
    keys.add("a", 3, type="closed")
    keys.add("b", 1)
    keys.run_until(lambda: keys.calls.count(("a", 1)) > 2 and keys.histories() and len(keys.reasons()) == 3, worker)
    assert (keys.histories(), keys.reasons()) == ({"b": [1]}, ["failed", "key_blocked", "key_blocked"])
    keys.errors.clear()
    keys.expect({"a": [1, 2, 3], "b": [1]}, worker)
    assert keys.reasons() == keys.column("SELECT 1 FROM consumer_key_backlog") == []


@pytest.mark.core
def test_later_fetch_does_not_overtake_a_blocked_key(keys):
    worker = keys.worker()
    keys.errors["a", 1] = Reject("invalid")
    keys.add("a", 1)
    keys.run_until(lambda: keys.column("SELECT 1 FROM dead_letters"), worker)
    keys.add("a", 2)
    keys.add("b", 1)
    keys.expect({"b": [1]}, worker)


@pytest.mark.long
@pytest.mark.parametrize(
    ("action", "history"), [(dead_letters.requeue, [1, 2, 3, 4, 5]), (dead_letters.discard, [1, 3, 4, 5])]
)
def test_requeue_or_discard_releases_the_key_in_order(keys, action, history):
    worker = keys.worker()
    block(keys, worker)
    keys.act_on_dead_letters(action)
    keys.add("a", 5)
    keys.expect({"a": history, "b": [1, 2]}, worker)


@pytest.mark.long
def test_dead_letter_with_a_callback_holds_up_its_key(keys):
    consumer, seen = keys.consumer(), []
    consumer.on_dead(lambda event, _failure, _session: seen.append(event.payload))
    worker = keys.worker(consumer)
    block(keys, worker)
    keys.act_on_dead_letters(dead_letters.requeue)
    keys.expect({"a": [1, 2, 3, 4], "b": [1, 2]}, worker)
    assert seen == [2]


@pytest.mark.long
def test_forgotten_event_can_be_delivered_again(keys):
    worker = keys.worker()
    block(keys, worker)
    keys.act_on_dead_letters(dead_letters.discard, forget=True)
    keys.expect({"a": [1, 3, 4], "b": [1, 2]}, worker)
    keys.add("a", 2)
    keys.expect({"a": [1, 3, 4, 2], "b": [1, 2]}, worker)


@pytest.mark.long
def test_blocked_key_is_shown_to_operators(keys):
    block(keys, keys.worker())
    summary = {(each.state, each.cause): each.count for each in summarize_failures(keys.db, "public", GROUP)}
    assert summary == {("parked", "key_blocked"): 2, ("dead", "Reject"): 1}
    with keys.db.transaction():
        records = [failure_record(row) for row in Operations(GROUP).waiting(keys.db, Selection(reason="key_blocked"))]
    assert [(each["key"], each["next_attempt_at"]) for each in json.loads(json.dumps(records))] == [("a", None)] * 2
    assert ("waiting", "key_blocked", 2) in [row[:3] for row in Operations(GROUP).totals(keys.db)]


@pytest.mark.long
def test_backlog_does_not_pause_other_keys_and_drains_in_groups_despite_failures(keys):
    worker = keys.worker(max_waiting=3)
    keys.errors["a", 0] = keys.errors["a", 20] = ValueError("bug")
    keys.add("a", *range(40))
    keys.run_until(lambda: len(keys.reasons()) == 40, worker)
    keys.add("b", 1)
    keys.expect({"b": [1]}, worker)
    del keys.errors["a", 0]
    groups = []
    keys.run_until(lambda: groups.append(worker.run_once().total()) or ("a", 20) in keys.calls)
    assert keys.histories()["a"] == list(range(20))
    assert keys.concurrency > 1 or max(groups) > 10  # a pool reports whatever has finished since the last call
    assert keys.column("SELECT count(next_attempt_at) FROM message_failures") == [1]
    keys.errors.clear()
    keys.expect({"a": list(range(40)), "b": [1]}, worker)


@pytest.mark.long
def test_long_backlog_drains_without_waiting_for_the_next_poll(keys, monkeypatch):
    monkeypatch.setattr(retries, "_READ_AHEAD", 2)
    first = keys.worker()
    keys.errors["a", 0] = Reject("invalid")
    keys.add("a", *range(12))
    keys.run_until(lambda: len(keys.reasons()) == 11, first)
    first.close()
    keys.act_on_dead_letters(dead_letters.discard)
    keys.during = lambda _: time.sleep(0.02)  # with concurrency, a poll meanwhile finds nothing due
    keys.expect({"a": list(range(1, 12))}, keys.worker(check_seconds=60))


@pytest.mark.long
def test_event_parked_while_the_last_retry_commits_is_woken(keys):
    owner, other = keys.worker(concurrency=1), keys.worker()  # the owner must not start the retry
    keys.errors["a", 1] = ValueError("bug")
    keys.add("a", 1)
    keys.run_until(keys.reasons, owner)
    keys.errors.clear()
    started, proceed = Signal(), Signal()
    keys.during = lambda _: (started.set(), proceed.wait(60))
    with ThreadPoolExecutor(1) as pool:
        retry = pool.submit(keys.run_until, started.is_set, other)
        assert started.wait(60)
        keys.add("a", 2)
        keys.run_until(lambda: len(keys.reasons()) == 2, owner)
        proceed.set()
        retry.result()
    keys.expect({"a": [1, 2]}, owner)


@pytest.mark.long
def test_replayed_event_waits_for_the_running_handler_of_its_key(keys):
    worker, seen = keys.worker(), []
    engine = sqlalchemy.create_engine(
        keys.database_url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool
    )
    other = Processor(keys.consumer(), engine, lock_wait_seconds=0.01)
    keys.add("a", 1, 2)
    replayed = Delivery(
        replay_stream(TOPIC, GROUP), "1-0", stream_fields(Event(topic=TOPIC, type="changed", key="a", payload=0))
    )
    keys.during = lambda event: event.payload == 1 and seen.extend(other.process([replayed]))
    keys.expect({"a": [1, 2]}, worker)
    assert seen == [LOCKED]


@pytest.mark.long
def test_unknown_type_holds_its_key_until_it_has_a_handler(keys):
    old = keys.worker()
    keys.add("a", 1, type="opened")
    keys.add("a", 2)
    keys.run_until(lambda: keys.reasons() == ["no_handler", "key_blocked"], old)
    old.close()
    keys.expect({"a": [1, 2]}, keys.worker(keys.consumer("opened", "changed")))


@pytest.mark.long
def test_unordered_and_ignored_types_pass_a_blocked_key(keys):
    consumer, noted = keys.consumer(), []
    consumer.on("noted")(lambda event, _: noted.append(event.payload))
    consumer.ignore("viewed")
    worker = keys.worker(consumer)
    block(keys, worker)
    keys.add("a", 8, type="viewed")
    keys.add("a", 9, type="noted")
    keys.run_until(lambda: noted, worker)
    assert keys.reasons() == ["key_blocked"] * 2


@pytest.mark.long
def test_backlog_drains_after_the_handler_stops_being_ordered(keys):
    worker = keys.worker()
    block(keys, worker)
    worker.close()
    keys.act_on_dead_letters(dead_letters.discard)
    keys.expect({"a": [1, 3, 4], "b": [1, 2]}, keys.worker(keys.consumer(order=Order.ANY)))


@pytest.mark.long
def test_event_without_a_key_is_dead_lettered(keys):
    keys.add(None, 1)
    keys.add("a", 1)
    keys.expect({"a": [1]}, worker := keys.worker())
    keys.run_until(lambda: keys.column("SELECT reason FROM dead_letters") == ["no_key"], worker)


def test_on_batch_is_refused():
    with pytest.raises(SettingsError, match=r"Order\.KEY"):
        Consumer(GROUP, topics=[TOPIC]).on_batch("changed", order=Order.KEY)


@pytest.mark.parametrize("seed", range(5))
def test_rehearsal_keeps_each_key_in_order_through_shuffling_and_failures(seed):
    consumer, applied, failing = Consumer(GROUP, topics=[TOPIC]), [], {3, 4}

    @consumer.on("changed", order=Order.KEY)
    def changed(event, _):
        if event.payload in failing:
            failing.remove(event.payload)
            raise ValueError("once")
        applied.append(event.payload)

    events = [Event(topic=TOPIC, type="changed", key=f"k{n % 2}", payload=n) for n in range(10)]
    assert Rehearsal(consumer).deliver(*events, seed=seed, strict=False).waiting == []
    assert sorted(applied, key=lambda n: n % 2) == [0, 2, 4, 6, 8, 1, 3, 5, 7, 9]
