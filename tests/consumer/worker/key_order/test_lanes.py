"""Order.KEY: one worker reads each lane, and no fault lets a later event overtake an earlier one."""

from __future__ import annotations

import signal
import uuid
from collections import Counter

import pytest

from consumer.ledger.lanes import Member
from consumer.worker.key_order.lanes import assign
from consumer.worker.shared_state import CrashRecord
from outbox.errors import TransportUnavailable
from tests.support.consumer_harness import KEY, start_counts
from tests.support.key_order import GROUP, TOPIC
from tests.support.process_tree import is_stopped
from tests.support.waiting import eventually, run_steps

OWNED = "SELECT count(*) FROM consumer_lanes JOIN consumer_workers ON owner = token GROUP BY owner ORDER BY 1"
A, B, C = (uuid.UUID(int=n) for n in (1, 2, 3))


def after_next_read(transport, action):
    """Call `action` once, after Redis has delivered entries and before the worker sees them."""
    read = transport.read

    def intercepted(*arguments):
        found = read(*arguments)
        if found:
            transport.read = read
            action()
        return found

    transport.read = intercepted


def test_assignment_is_balanced_and_stable():
    lanes = [f"t:{n}" for n in range(7)]
    owners = assign([Member(A, lanes, lanes), Member(B, lanes, []), Member(C, lanes, [])])
    assert Counter(owners.values()) == {A: 3, B: 2, C: 2}
    members = [Member(token, lanes, [lane for lane in lanes if owners[lane] == token]) for token in (C, B, A)]
    assert assign(members) == owners


def test_lane_is_assigned_only_to_a_worker_that_reads_its_topic():
    assert assign([Member(A, ["old"], []), Member(B, ["old", "x", "y"], ["x", "y"])]) == {"old": A, "x": B, "y": B}


@pytest.mark.long
def test_lanes_are_spread_and_move_when_a_worker_stops(keys):
    keys.lanes, names = 4, [f"k{n}" for n in range(8)]
    first, second = keys.worker(), keys.worker()
    keys.run_until(lambda: keys.column(OWNED) == [4], first)
    for name in names:
        keys.add(name, 1, 2)
    keys.run_until(lambda: keys.column(OWNED) == [2, 2], second, first)
    for name in names:
        keys.add(name, 3)
    first.close()
    keys.expect({name: [1, 2, 3] for name in names}, second)
    assert keys.column(OWNED) == [4]


@pytest.mark.core
def test_standby_reads_nothing_until_the_lease_expires(keys):
    owner, standby = keys.worker(), keys.worker()
    owner.run_once()
    keys.add("a", 1)
    assert not any(run_steps(standby, 5))
    keys.expire_leases()
    keys.expect({"a": [1]}, standby)


@pytest.mark.long
def test_lease_is_renewed_during_a_slow_handler(keys):
    def wait_for_renewal(_event):
        before = keys.column("SELECT expires_at FROM consumer_workers")
        eventually(lambda: keys.column("SELECT expires_at FROM consumer_workers") > before)

    keys.during = wait_for_renewal
    keys.add("a", 1)
    keys.expect({"a": [1]}, keys.worker(claim_seconds=0.3))
    assert keys.calls == [("a", 1)]


@pytest.mark.core
def test_entries_of_a_lost_reply_run_before_later_ones(keys):
    def lose_reply():
        raise TransportUnavailable("timeout", "TIMEOUT")

    transport = keys.transport()
    worker = keys.worker(options={"transport": transport}, check_seconds=60)
    worker.run_once()
    after_next_read(transport, lose_reply)
    keys.add("a", 1, 2)
    with pytest.raises(TransportUnavailable):
        keys.run_until(lambda: False, worker)
    keys.add("a", 3)
    keys.run_until(lambda: 3 in keys.histories().get("a", []), worker)
    assert keys.histories() == {"a": [1, 2, 3]}


@pytest.mark.core
def test_frozen_owner_resumes_after_its_lane_has_moved(keys):
    def freeze():
        keys.expire_leases()
        keys.add("a", 3)
        keys.expect({"a": [1, 2, 3]}, successor)
        keys.add("a", 4)

    transport = keys.transport()
    frozen, successor = keys.worker(options={"transport": transport}), keys.worker()
    after_next_read(transport, freeze)
    keys.add("a", 1, 2)
    keys.run_until(keys.histories, frozen)
    keys.expect({"a": [1, 2, 3, 4]}, frozen, successor)
    assert keys.calls == [("a", n) for n in (1, 2, 3, 4)]


@pytest.mark.long
def test_entries_read_before_redis_loses_data_do_not_overtake(keys):
    def lose_data():
        keys.redis.delete(keys.stream_key())
        keys.add("a", 1, 2)
        keys.redis.xgroup_create(keys.stream_key(), GROUP, "0")

    transport = keys.transport()
    worker = keys.worker(options={"transport": transport}, check_seconds=60)
    worker.run_once()
    keys.add("a", 1, 2)
    keys.redis.xreadgroup(GROUP, "previous owner", {keys.stream_key(): ">"}, count=1)
    after_next_read(transport, lose_data)
    keys.expect({"a": [1, 2]}, worker)


@pytest.mark.long
def test_locked_event_holds_up_only_its_key(keys, caplog):
    worker = keys.worker(claim_seconds=0.2, batch_size=2)
    keys.add("a", 1, 2, 3)
    with keys.ledger_row_locked("a", 1):
        keys.run_until(lambda: any(getattr(each, "action", "") == "ledger_held" for each in caplog.records), worker)
        keys.add("a", 4)
        keys.add("b", 1, 2)
        keys.expect({"b": [1, 2]}, worker)
    keys.expect({"a": [1, 2, 3, 4], "b": [1, 2]}, worker)


@pytest.mark.long
def test_suspected_poison_messages_keep_their_place(keys):
    keys.add("a", 1, 2, 3, 4, 5)
    stream = keys.stream_key()
    keys.redis.xgroup_create(stream, GROUP, "0")
    [(_, entries)] = keys.redis.xreadgroup(GROUP, "crashed", {stream: ">"}, count=4)
    for (receipt, _), count in zip(entries, (4, 1, 3, 1), strict=True):
        keys.redis.xclaim(stream, GROUP, "crashed", 0, [receipt], retrycount=count)
    keys.expect({"a": [1, 2, 3, 4, 5]}, keys.worker())


@pytest.mark.long
@pytest.mark.parametrize("is_first_applied", [True, False], ids=["recorded", "earlier commit lost"])
def test_replacement_takes_over_a_crashed_worker_at_once(keys, is_first_applied):
    crashed = keys.worker(process_name="crashed")
    crashed.run_once()
    keys.add("a", 1)
    if is_first_applied:
        keys.expect({"a": [1]}, crashed)
    keys.add("a", 2, 3)
    [(_, entries)] = keys.redis.xreadgroup(GROUP, "crashed", {keys.stream_key(): ">"})
    crash = CrashRecord("crashed", deliveries=frozenset({(TOPIC, entries[-2][0].decode())}), explained=True)
    keys.expect({"a": [1, 2, 3]}, keys.worker(options={"crash_records": [crash]}))


HANDLERS = """
import os, signal
from consumer import Consumer, Order, Retry

wallet = Consumer("ledger", topics=["accounts"], retry=Retry(first_seconds=0.01, longest_seconds=0.01))

@wallet.on("credited", order=Order.KEY, raw=True)
def credit(event, connection):
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(f"{event.id}\\n")
    (balance,) = connection.execute("SELECT balance FROM accounts").fetchone()
    if balance in (20, 40) and not os.path.exists(f"once-{balance:.0f}"):
        with open(f"once-{balance:.0f}", "w") as marker:
            marker.write(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL if balance == 20 else signal.SIGSTOP)
    connection.execute("INSERT INTO effects VALUES (%s, %s)", (event.id, balance))
    connection.execute("UPDATE accounts SET balance = %s", (balance + 1,))
"""


@pytest.mark.long
def test_order_survives_a_killed_and_a_frozen_process(site):
    site.hand_out(HANDLERS)
    site.add(60)
    published = [fields[b"id"].decode() for _, fields in site.redis.xrange(KEY)]
    processes = [site.consumer(CONSUMER_MAX_DELIVERIES="100") for _ in range(3)]
    frozen = eventually(lambda: int((site.folder / "once-40").read_text()), ignoring=(FileNotFoundError, ValueError))
    eventually(lambda: is_stopped(frozen) and "action=ledger_held" in site.output())
    assert len(start_counts(site)) == 41
    for process in processes:
        process.may_end = process.pid == int((site.folder / "once-20").read_text())
        if not process.may_end:
            process.send_signal(signal.SIGCONT)
    site.settled(60)
    with site.connect() as connection:
        applied = connection.execute("SELECT event_id::text FROM effects ORDER BY amount").fetchall()
    assert [event_id for (event_id,) in applied] == published
