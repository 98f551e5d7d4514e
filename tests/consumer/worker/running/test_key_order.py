"""Where Order.KEY meets the handler pool: locked rows and pauses."""

from contextlib import ExitStack

import pytest

from consumer import Reject
from consumer.ledger.pauses import Pauses
from consumer.operations import dead_letters
from tests.support.concurrency import Gate
from tests.support.key_order import GROUP, KeyScene


@pytest.fixture
def keys(database_url, redis_url, prefix, monkeypatch):
    monkeypatch.setattr("consumer.worker.polling.POLL_SECONDS", 0.0)
    with ExitStack() as stack:
        yield KeyScene(stack, database_url, redis_url, prefix, 4)


@pytest.mark.long
def test_many_events_behind_a_locked_one_hold_up_no_other_key(keys):
    worker = keys.worker(claim_seconds=0.2, batch_size=2)
    keys.add("a", *range(20))
    keys.add("b", 1, 2)
    with keys.ledger_row_locked("a", 0):
        keys.expect({"b": [1, 2]}, worker)
    keys.expect({"a": list(range(20)), "b": [1, 2]}, worker)


@pytest.mark.long
def test_backlog_continues_at_once_after_a_pause(keys):
    """No event may be left with a lease that the worker has forgotten, which here would last ten minutes."""
    worker, gate, pauses = keys.worker(), Gate(), Pauses(GROUP)
    keys.errors["a", 0] = Reject("invalid")
    keys.add("a", *range(6))
    keys.run_until(lambda: len(keys.reasons()) == 5, worker)
    keys.during = gate.hold
    try:
        keys.act_on_dead_letters(dead_letters.discard)
        keys.run_until(lambda: gate.inside, worker)
        pauses.begin(keys.db)
        worker.run_once()
    finally:
        gate.open()
    keys.run_until(lambda: worker.run_once())
    worker.run_once()
    assert keys.histories() == {"a": [1]}
    assert keys.db.execute("SELECT lease, starts FROM message_failures").fetchall() == [(None, 0)] * 4
    pauses.end(keys.db)
    keys.expect({"a": [1, 2, 3, 4, 5]}, worker)
