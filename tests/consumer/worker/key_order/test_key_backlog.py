"""A blocked or hot key's events join its backlog in bulk, and delay no other key."""

from contextlib import ExitStack

import pytest

from consumer import Reject
from consumer.operations import dead_letters
from outbox.errors import TransportUnavailable
from tests.support.concurrency import Gate
from tests.support.key_order import KeyScene
from tests.support.waiting import run_steps


@pytest.fixture(params=[1, 4], ids=["serial", "concurrent"])
def keys(database_url, redis_url, prefix, request):
    with ExitStack() as stack:
        yield KeyScene(stack, database_url, redis_url, prefix, request.param)


concurrent = pytest.mark.parametrize("keys", [4], indirect=True)


def block(keys, worker, key="a"):
    """Dead-letter event 0 of the key."""
    keys.errors[key, 0] = Reject("invalid")
    keys.add(key, 0)
    keys.run_until(lambda: keys.column("SELECT 1 FROM dead_letters"), worker)


def parked(keys, worker, count):
    keys.run_until(lambda: len(keys.reasons()) == count, worker)


@pytest.mark.long
def test_blocked_key_is_parked_in_a_few_transactions_and_released_in_order(keys):
    worker, numbers = keys.worker(), range(1, 301)
    block(keys, worker)
    keys.add("a", *numbers)
    keys.add("b", 1)
    keys.expect({"b": [1]}, worker)
    parked(keys, worker, 300)
    assert keys.column("SELECT count(DISTINCT xmin::text) FROM consumer_key_backlog")[0] < 30
    keys.act_on_dead_letters(dead_letters.discard)
    keys.expect({"a": list(numbers), "b": [1]}, worker)
    assert keys.calls == [("a", 0), ("b", 1), *(("a", number) for number in numbers)]
    assert keys.reasons() == keys.column("SELECT 1 FROM consumer_key_backlog") == []


@pytest.mark.long
def test_event_parked_in_bulk_is_stored_like_one_parked_alone(keys):
    worker, key = keys.worker(), "a'\"\\é😀%s"
    block(keys, worker, key)
    fields = {"type": "changed", "subject": key, "data": '"\\"\\\\é"', "version": 7, "x": "{,}"}
    for number in range(1, 6):
        keys.entries[key, number] = fields | {"id": f"00000000-0000-7000-8000-00000000000{number}"}
    keys.add(key, 1)
    parked(keys, worker, 1)
    keys.add(key, 2, 3, 4, 5)
    parked(keys, worker, 5)
    rows = keys.column("""
        SELECT to_jsonb(f) - '{id,event_id,stream_id,first_failed_at,last_failed_at,due_set_at,fields}'::text[]
               || jsonb_build_object('fields', fields[:11], 'outcome', p.outcome)
        FROM message_failures f JOIN processed_messages p USING (consumer, event_id)
    """)
    assert rows == rows[:1] * 5
    assert (rows[0]["key"], rows[0]["version"], rows[0]["outcome"]) == (key, 7, "waiting")


@pytest.mark.long
def test_duplicates_and_unknown_types_keep_their_places(keys):
    worker = keys.worker()
    block(keys, worker)
    keys.add("a", 1, 2, 3, 2, 4)
    keys.add("a", 5, type="new")
    keys.add("a", 6, 1, 7, 8)
    parked(keys, worker, 8)
    assert keys.reasons() == ["key_blocked"] * 4 + ["no_handler"] + ["key_blocked"] * 3
    worker.close()
    keys.act_on_dead_letters(dead_letters.discard)
    keys.expect({"a": list(range(1, 9))}, keys.worker(keys.consumer("changed", "new")))


@pytest.mark.long
def test_no_event_is_parked_ahead_of_a_locked_one(keys):
    worker = keys.worker(claim_seconds=0.2)
    block(keys, worker)
    keys.add("a", *range(1, 11))
    keys.add("b", 1)
    with keys.ledger_row_locked("a", 6):
        keys.expect({"b": [1]}, worker)
        parked(keys, worker, 5)
    parked(keys, worker, 10)
    keys.act_on_dead_letters(dead_letters.discard)
    keys.expect({"a": list(range(1, 11)), "b": [1]}, worker)


@pytest.mark.long
def test_parked_events_survive_a_lost_acknowledgement_and_redis_losing_its_data(keys, monkeypatch):
    def fail(*_):
        raise TransportUnavailable("unavailable", "ECONN")

    transport = keys.transport()
    worker = keys.worker(options={"transport": transport})
    block(keys, worker)
    keys.add("a", *range(1, 11))
    with monkeypatch.context() as patched, pytest.raises(TransportUnavailable):
        patched.setattr(transport, "ack", fail)
        keys.run_until(lambda: False, worker)
    keys.redis.delete(keys.stream_key())
    keys.add("a", *range(21))  # the relay publishes them again, and more
    parked(keys, worker, 20)
    keys.act_on_dead_letters(dead_letters.discard)
    keys.expect({"a": list(range(1, 21))}, worker)


@pytest.mark.long
def test_failure_during_the_release_leaves_no_lease_behind(keys):
    """A lease that passed to an event which the worker has dropped would here last ten minutes."""
    worker = keys.worker()
    block(keys, worker)
    keys.add("a", *range(1, 41))
    parked(keys, worker, 40)
    worker.close()
    keys.errors["a", 5] = Reject("invalid")
    keys.act_on_dead_letters(dead_letters.discard)
    worker = keys.worker()
    keys.run_until(lambda: keys.column("SELECT 1 FROM dead_letters"), worker)
    keys.run_until(lambda: not keys.column("SELECT 1 FROM message_failures WHERE lease IS NOT NULL"), worker)
    del keys.errors["a", 5]
    keys.act_on_dead_letters(dead_letters.requeue)
    keys.expect({"a": list(range(1, 41))}, worker)


@pytest.mark.long
@concurrent
def test_stop_during_the_release_leaves_no_lease_behind(keys):
    """The running transaction passes its lease to the next event, whose row cannot be released meanwhile."""
    worker, gate = keys.worker(), Gate()
    block(keys, worker)
    keys.add("a", 1, 2, 3)
    parked(keys, worker, 3)
    worker.close()
    keys.act_on_dead_letters(dead_letters.discard)
    worker, keys.during = keys.worker(), gate.hold
    try:
        keys.run_until(lambda: gate.inside, worker)
        worker.stop()
        worker.hand_back_unstarted()
    finally:
        gate.open()
    worker.close()
    assert keys.db.execute("SELECT lease, starts FROM message_failures").fetchall() == [(None, 0)] * 2


@pytest.mark.long
def test_event_that_is_made_due_does_not_overtake_the_dead_letter(keys):
    worker = keys.worker()
    block(keys, worker)
    keys.add("a", 1, 2)
    parked(keys, worker, 2)
    keys.db.execute("UPDATE message_failures SET next_attempt_at = now()")
    keys.run_until(lambda: keys.column("SELECT count(next_attempt_at) FROM message_failures") == [0], worker)
    assert keys.calls == [("a", 0)]


@pytest.mark.long
@concurrent
def test_hot_key_is_set_aside_for_the_other_keys(keys, monkeypatch, caplog):
    caplog.set_level("INFO")
    monkeypatch.setattr("consumer.worker.running.concurrent._HOT_KEY_SECONDS", 0)
    worker, first, rest = keys.worker(batch_size=10), Gate(), Gate()
    keys.during = lambda event: event.key == "hot" and (rest if event.payload else first).hold(event)
    keys.add("hot", *range(100))
    keys.add("b", 1, 2)
    try:
        keys.run_until(lambda: keys.redis.xpending(keys.stream_key(), "wallet")["pending"] == 24, worker)
        worker.run_once()
        first.open()
        keys.expect({"hot": [0], "b": [1, 2]}, worker)
    finally:
        first.open(), rest.open()
    keys.expect({"hot": list(range(100)), "b": [1, 2]}, worker)
    assert len(keys.calls) == 102
    assert caplog.text.count("key 'hot' of topic wallets is hot") == 1


@pytest.mark.long
@concurrent
@pytest.mark.parametrize(("key_count", "per_key"), [(1, 12), (2, 25)], ids=["fits in memory", "moves fast"])
def test_key_that_delays_no_other_is_not_set_aside(keys, monkeypatch, key_count, per_key):
    monkeypatch.setattr("consumer.worker.running.concurrent._HOT_KEY_SECONDS", 3600 if key_count > 1 else 0)
    worker, gate = keys.worker(batch_size=10), Gate()
    keys.during = gate.hold
    for number in range(per_key):
        for key in "abcd"[:key_count]:
            keys.add(key, number)
    try:
        keys.run_until(lambda: gate.inside == key_count, worker)
        run_steps(worker, 5)
    finally:
        gate.open()
    keys.expect({key: list(range(per_key)) for key in "abcd"[:key_count]}, worker)
    assert keys.column("SELECT is_called FROM message_failures_id_seq") == [False]


@pytest.mark.long
@concurrent
def test_keys_in_the_chunk_of_a_slow_handler_continue(keys, monkeypatch):
    monkeypatch.setattr("consumer.worker.running.pool._CHUNK_SECONDS", 3600)
    monkeypatch.setattr("consumer.worker.running.concurrent._PREFETCH_SECONDS", 3600)
    worker, gate, others = keys.worker(), Gate(), [f"k{n}" for n in range(40)]
    keys.add("warm", 1)
    keys.expect({"warm": [1]}, worker)
    keys.during = lambda event: event.key == "slow" and gate.hold(event)
    for number in (1, 2):
        for key in [*others[:3], "slow", *others[3:]]:
            keys.add(key, number)
    expected = {"warm": [1]} | {key: [1, 2] for key in others}
    try:
        keys.expect(expected, worker)
    finally:
        gate.open()
    keys.expect(expected | {"slow": [1, 2]}, worker)
    assert len(keys.calls) == 83


@pytest.mark.long
@pytest.mark.parametrize("keys", [1], indirect=True)
def test_slow_backlog_takes_turns_with_new_events(keys, monkeypatch):
    worker = keys.worker()
    block(keys, worker)
    keys.add("a", *range(1, 51))
    parked(keys, worker, 50)
    monkeypatch.setattr("consumer.worker.batch_size._OVERRUN_SECONDS", 0)  # every handler is slow
    keys.act_on_dead_letters(dead_letters.discard)
    keys.run_until(keys.histories, worker)
    keys.add("b", 1)
    keys.expect({"a": list(range(1, 51)), "b": [1]}, worker)
    assert keys.calls.index(("b", 1)) < 5


@pytest.mark.long
@concurrent
def test_lane_moves_without_waiting_for_its_fetched_events(keys):
    keys.lanes, first_calls, later_calls = 2, Gate(), Gate()
    names = list({keys.stream_key(name): name for name in "abcdefgh"}.values())
    keys.during = lambda event: (later_calls if event.payload else first_calls).hold(event)
    first, second = keys.worker(), keys.worker()
    for name in names:
        keys.add(name, *range(10))
    try:
        keys.run_until(lambda: first_calls.inside == 2, first)

        def released():
            pending = [keys.redis.xpending_range(keys.stream_key(name), "wallet", "-", "+", 99) for name in names]
            return sum(entry["time_since_delivered"] > 600_000 for entries in pending for entry in entries)

        keys.run_until(released, first, second)
        first_calls.open()
        keys.run_until(lambda: keys.column("SELECT count(DISTINCT owner) FROM consumer_lanes") == [2], first, second)
    finally:
        first_calls.open(), later_calls.open()
    keys.expect({name: list(range(10)) for name in names}, first, second)
    assert len(keys.calls) == 20
