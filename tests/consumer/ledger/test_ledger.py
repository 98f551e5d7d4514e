"""The ledger's statements in isolation: the rows that each one changes and leaves unchanged."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from consumer.ledger import (
    Connection,
    DeadLetter,
    Entity,
    Ledger,
    Operations,
    ScheduledRetry,
    Selection,
    retries,
)
from consumer.ledger.origins import Origin
from consumer.ledger.versions import StoredVersion
from outbox.envelope import Envelope, uuid7
from outbox.transport import Delivery
from tests.support.waiting import eventually
from tests.support.wallet import stored_outcomes

TOPIC = "accounts"
STORED = StoredVersion(5, Origin(1_700_000_000_123_457, uuid7().hex, "1-0"))
KEY = Entity(TOPIC, "", "A")
OURS, THEIRS = Ledger("ours"), Ledger("theirs")


@pytest.fixture
def shared_tables() -> str:
    return ""


def event(version: int, kind: str = "credited") -> tuple[Delivery, Envelope[object]]:
    found = Envelope(uuid7(), TOPIC, kind, b"{}", {}, "A", version)
    return Delivery(TOPIC, f"{version}-0", {b"id": str(found.id).encode(), b"data": b"{}"}), found


def schedule(
    ledger: Ledger, connection: Connection, reason: str, seconds: float, *events: tuple[Delivery, Envelope[object]]
) -> None:
    ledger.processed.insert(connection, [found.id for _, found in events])
    ledger.processed.mark(connection, [found.id for _, found in events], "waiting")
    ledger.retries.schedule(
        connection, [ScheduledRetry(delivery, found, reason, seconds) for delivery, found in events]
    )


def test_a_waiting_event_retains_only_its_own_consumers_versions(connect: Callable[[], Connection]) -> None:
    connection, later = connect(), datetime.now(UTC) + timedelta(days=1)
    versions = {Entity(TOPIC, "credited", "A"): STORED}
    for ledger in (OURS, THEIRS):
        ledger.versions.lock(connection, versions)
        ledger.versions.advance(connection, versions)
    schedule(THEIRS, connection, "failed", 60, event(2))
    assert OURS.cleanup.delete_expired(connection, later, 10) == 1
    assert [ledger.versions.lock(connection, versions) for ledger in (OURS, THEIRS)] == [
        dict.fromkeys(versions),
        versions,
    ]


def test_the_requirement_of_an_unsubscribed_topic_expires(connect: Callable[[], Connection]) -> None:
    connection, other = connect(), "other"
    assert OURS.retention.register(connection, 3600, {TOPIC: (None, 0), other: (None, 0)}) == [TOPIC, other]
    THEIRS.retention.register(connection, 3600, {other: (None, 0)})
    connection.execute("UPDATE public.consumer_retention SET seen_at = seen_at - interval '2 hours'")
    assert OURS.retention.register(connection, 3600, {TOPIC: (None, 0)}) == []
    rows = connection.execute("SELECT consumer, topic FROM public.consumer_retention ORDER BY consumer").fetchall()
    assert rows == [("ours", TOPIC), ("theirs", other)]


def test_count_of_retries_passes_over_a_bounded_number_of_postponed_events(connect, monkeypatch):
    connection = connect()
    schedule(OURS, connection, "failed", 60, *map(event, range(1, 6)))
    connection.execute("UPDATE public.message_failures SET error_class = %s", [retries.POSTPONED])
    schedule(OURS, connection, "failed", 120, event(6))
    assert OURS.retries.count(connection, 1).total() == 1
    monkeypatch.setattr(retries, "_UNCOUNTED_ROWS", 2)
    assert OURS.retries.count(connection, 1).total() == 0


def test_consumers_sharing_tables_are_isolated(connect: Callable[[], Connection]) -> None:
    connection, first, second = connect(), event(1), event(2)
    ids = {first[1].id, second[1].id}
    for ledger in (OURS, THEIRS):
        assert ledger.processed.insert(connection, ids) == ids
        assert ledger.versions.lock(connection, [KEY]) == {KEY: None}
        ledger.dead_letters.insert(connection, [DeadLetter(*first, "attempts", "", 1)])
        ledger.retries.schedule(
            connection, [ScheduledRetry(*first, "failed", 0), ScheduledRetry(*second, "failed", 60)]
        )
        ledger.retention.register(connection, 3600, {TOPIC: (None, 0)})
    OURS.versions.advance(connection, {KEY: STORED})
    OURS.processed.mark(connection, [first[1].id], "dead")
    connection.execute(
        "DELETE FROM public.processed_messages WHERE consumer = 'ours' AND event_id = %s", [second[1].id]
    )
    assert OURS.retries.count(connection, 9).total() == 2
    assert OURS.dead_letters.count_recent(connection, 60, 9).total() == 1
    (leased,), _ = OURS.retries.lease(connection, 60, 9)
    assert leased.receipt == first[0].receipt
    assert [len(ledger.retries.leased_by(connection, leased.lease)) for ledger in (OURS, THEIRS)] == [1, 0]
    later = datetime.now(UTC) + timedelta(days=1)
    assert OURS.cleanup.delete_dead_letters(connection, later, 0, 9) == 1
    assert OURS.retention.deregister(connection, 0) == (1, None)

    assert stored_outcomes(THEIRS, connection, [*ids]) == dict.fromkeys(ids, "applied")
    assert stored_outcomes(OURS, connection, [*ids]) == {first[1].id: "dead"}
    assert [ledger.versions.lock(connection, [KEY]) for ledger in (OURS, THEIRS)] == [{KEY: STORED}, {KEY: None}]
    assert THEIRS.dead_letters.count_recent(connection, 60, 9).total() == 1
    assert THEIRS.retention.deregister(connection, 3600)[0] == 0
    with connection.transaction():
        seen = [
            [found for found, *_ in ledger.processed.since(connection, later - timedelta(days=2))]
            for ledger in (OURS, THEIRS)
        ]
    assert seen == [[first[1].id], sorted(ids)]
    (theirs,), _ = THEIRS.retries.lease(connection, 60, 9)
    assert theirs.id != leased.id


@pytest.mark.parametrize(
    ("reason", "wake"),
    [
        ("gap", lambda ledger, connection: ledger.missing_versions.wake_successors(connection, KEY, 1)),
        ("no_handler", lambda ledger, connection: ledger.retries.wake_types(connection, ["credited"], 9)),
    ],
)
def test_only_matching_parked_events_become_due(
    connect: Callable[[], Connection], reason: str, wake: Callable[[Ledger, Connection], object]
) -> None:
    connection = connect()
    two, three, five, other = event(2), event(3), event(5), event(4, "renamed")
    schedule(OURS, connection, reason, 60, three, two, five)
    schedule(OURS, connection, "failed", 60, other)
    if reason == "gap":  # an earlier version, and the same key in another topic
        elsewhere = event(4)
        schedule(OURS, connection, reason, 60, event(1), (replace(elsewhere[0], stream="other"), elsewhere[1]))
    schedule(THEIRS, connection, reason, 60, two)
    assert OURS.retries.lease(connection, 60, 9)[0] == []
    wake(OURS, connection)
    woken, _ = OURS.retries.lease(connection, 60, 9)
    assert {row.receipt for row in woken} == {"2-0", "3-0"} | ({"5-0"} if reason == "no_handler" else set())
    assert THEIRS.retries.lease(connection, 60, 9)[0] == []


def test_concurrent_leases_are_disjoint_and_do_not_block(connect: Callable[[], Connection]) -> None:
    one, other, events = connect(), connect(), [event(version) for version in range(4)]
    schedule(OURS, one, "failed", 0, *events)
    other.execute("SET lock_timeout = '1s'")
    with one.transaction():
        held, _ = OURS.retries.lease(one, 60, 2)
        rest, _ = OURS.retries.lease(other, 60, 9)
    assert [row.receipt for row in held + rest] == ["0-0", "1-0", "2-0", "3-0"], "the longest due first"
    assert OURS.retries.lock(other, held) == {row.id for row in held}
    OURS.retries.release(one, held[:1])
    assert OURS.retries.lock(other, held) == {held[1].id}, "a released row has no lease"
    again, _ = OURS.retries.lease(other, 60, 9)
    assert [(row.id, row.starts) for row in again] == [(held[0].id, 1)], "it was never started"


def test_an_undecodable_entry_is_scheduled_without_an_event_id(connect: Callable[[], Connection]) -> None:
    connection, (delivery, _) = connect(), event(1)
    OURS.retries.schedule(connection, [ScheduledRetry(delivery, None, "failed", 60)])
    rows = connection.execute("SELECT stream_id, event_id, type, key, version FROM public.message_failures").fetchall()
    assert rows == [("1-0", None, None, None, None)]


def test_the_earliest_outbox_bound_of_a_period_is_stored(connect: Callable[[], Connection]) -> None:
    connection, since = connect(), "SELECT extract(epoch FROM outbox_since)::int FROM public.consumer_retention"
    for seen, kept in ((2000, 2000), (3000, 2000), (1000, 1000)):
        OURS.retention.register(connection, 3600, {TOPIC: (seen, 10**6)})
        assert connection.execute(since).fetchone() == (kept,)


def test_release_ignores_a_row_with_a_newer_lease(connect: Callable[[], Connection]) -> None:
    connection = connect()
    schedule(OURS, connection, "failed", 0, event(1))
    (late,), _ = OURS.retries.lease(connection, 0, 1)
    (ours,), _ = OURS.retries.lease(connection, 60, 1)
    OURS.retries.release(connection, [late])
    assert [len(OURS.retries.leased_by(connection, row.lease)) for row in (late, ours)] == [0, 1]


def test_events_started_without_an_outcome_are_leased_individually(connect: Callable[[], Connection]) -> None:
    connection, events = connect(), [event(version) for version in range(3)]
    schedule(OURS, connection, "failed", 0, *events)
    OURS.retries.lease(connection, 0, 2)
    assert len(OURS.retries.lease(connection, 60, 9, suspects=False)[0]) == 1
    assert [len(OURS.retries.lease(connection, 60, 9)[0]) for _ in range(3)] == [1, 1, 0]


def test_an_event_is_claimed_once(connect: Callable[[], Connection]) -> None:
    connection, known, new = connect(), uuid7(), uuid.uuid4()
    assert OURS.processed.insert(connection, [known]) == {known}
    assert OURS.processed.insert(connection, [known, new]) == {new}
    assert OURS.processed.insert(connection, [known, new]) == set()
    OURS.processed.mark(connection, [known], "waiting")
    assert OURS.processed.insert_waiting(connection, [known, new]) == {known}, "only the waiting event"
    assert OURS.processed.insert_waiting(connection, [known, new]) == set()
    assert stored_outcomes(OURS, connection, [known, new]) == {known: "applied", new: "applied"}


def test_cancel_affects_one_event_of_one_consumer(connect: Callable[[], Connection]) -> None:
    connection, job, other = connect(), event(1), event(2)
    for ledger in (OURS, THEIRS):
        schedule(ledger, connection, "failed", 60, job, other)
    done, unknown, operations = uuid7(), uuid7(), Operations("ours")
    OURS.processed.insert(connection, [done])
    assert operations.actions.cancel(connection, [job[1].id, done, unknown]) == {
        job[1].id: ("waiting", True),
        done: ("applied", False),
        unknown: (None, True),
    }
    assert operations.actions.cancel(connection, [job[1].id]) == {job[1].id: ("cancelled", False)}
    ids = [job[1].id, other[1].id]
    assert [
        list(stored_outcomes(ledger, connection, [each]).values()) for ledger in (OURS, THEIRS) for each in ids
    ] == [
        ["cancelled"],
        ["waiting"],
        ["waiting"],
        ["waiting"],
    ]
    assert [ledger.retries.count(connection, 9).total() for ledger in (OURS, THEIRS)] == [1, 2]


def test_selection_combines_all_filters(connect: Callable[[], Connection]) -> None:
    connection, operations = connect(), Operations("ours")
    events = [event(1), event(2, "renamed"), event(3)]
    for (delivery, found), reason in zip(events, ("attempts", "attempts", "rejected"), strict=True):
        OURS.dead_letters.insert(connection, [DeadLetter(delivery, found, reason, "", 1)])
    THEIRS.dead_letters.insert(connection, [DeadLetter(*events[0], "attempts", "", 1)])

    def chosen(**by: object) -> list[int | None]:
        with connection.transaction():
            return [letter.version for letter in operations.dead_letters(connection, Selection(**by))]  # type: ignore[arg-type]

    with connection.transaction():
        first, second, third = operations.dead_letters(connection, Selection())
    assert chosen() == [1, 2, 3]
    assert chosen(numbers=(first.number,), events=(events[2][1].id,)) == [1, 3], "a row may match either"
    assert chosen(after=first.number, limit=1) == [2]
    assert chosen(reason="attempts", type="credited") == [1]
    assert [chosen(topic=topic) for topic in (TOPIC, "other")] == [[1, 2, 3], []]
    assert [chosen(key=key) for key in "AB"] == [[1, 2, 3], []]
    assert chosen(since=second.last_failed_at, until=third.last_failed_at) == [2], "until is exclusive"
    assert operations.actions.outcomes(connection, [events[0][1].id], lock=False) == {}


def test_versions_are_locked_in_one_pass_whether_or_not_they_exist(connect):
    """Otherwise, this lock would hold the new key while it waits for the old one, unlike a batch's statement."""
    holder, waiter, observer = connect(), connect(), connect()
    versions = Ledger("billing").versions
    old, new = (Entity("orders", "saved", key) for key in "ab")
    versions.lock(holder, [old])

    def lock_both():
        with waiter.transaction():
            return versions.lock(waiter, [old, new], 60)

    with ThreadPoolExecutor(1) as pool:
        with holder.transaction():
            versions.lock(holder, [old])
            waiting = pool.submit(lock_both)
            blockers = "SELECT pg_blocking_pids(%s)", (waiter.info.backend_pid,)
            eventually(lambda: observer.execute(*blockers).fetchone()[0])
            versions.lock(holder, [new], 0.01)
        assert waiting.result() == {old: None, new: None}


def test_barrier_returns_the_outcomes_in_the_order_of_its_events(connect):
    """A misplaced outcome would acknowledge an event whose commit was lost."""
    connection = connect()
    applied, lost, dead = uuid7(), uuid7(), uuid7()
    OURS.processed.insert(connection, [applied])
    OURS.processed.insert(connection, [dead], outcome="dead")
    [(outcomes,)] = connection.execute(*OURS.processed.barrier([dead, applied, lost, dead, lost], 1))
    assert outcomes == ["dead", "applied", None, "dead", None]
