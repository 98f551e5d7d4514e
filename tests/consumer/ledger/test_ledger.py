"""The ledger's statements by themselves: what each touches, and what it leaves alone. What they are for is tested where it happens."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest

from consumer.ledger import Connection, DeadLetter, Entity, Ledger, Operations, ScheduledRetry, Selection, statements
from outbox.envelope import Envelope, uuid7
from outbox.transport import Delivery
from tests.support.wallet import stored_outcomes

TOPIC = "accounts"
KEY = Entity(TOPIC, "", "A")
OURS, THEIRS = Ledger("ours"), Ledger("theirs")


@pytest.fixture
def connect(database_url: str) -> Iterator[Callable[[], Connection]]:
    """Makes connections in autocommit mode."""
    made: list[Connection] = []

    def connection() -> Connection:
        made.append(psycopg.connect(database_url, autocommit=True))
        return made[-1]

    yield connection
    for each in made:
        each.close()


def event(version: int, kind: str = "credited") -> tuple[Delivery, Envelope[object]]:
    found = Envelope(uuid7(), TOPIC, kind, b"{}", {}, "A", version)
    return Delivery(TOPIC, f"{version}-0", {b"id": str(found.id).encode(), b"data": b"{}"}), found


def put_aside(
    ledger: Ledger, connection: Connection, reason: str, seconds: float, *events: tuple[Delivery, Envelope[object]]
) -> None:
    ledger.processed.claim(connection, [found.id for _, found in events])
    ledger.processed.mark(connection, [found.id for _, found in events], "waiting")
    ledger.retries.schedule(
        connection, [ScheduledRetry(delivery, found, reason, seconds) for delivery, found in events]
    )


def test_a_version_that_is_forgotten_before_it_is_locked_is_there_again(
    connect: Callable[[], Connection], monkeypatch: pytest.MonkeyPatch
) -> None:
    connection, run, deleted = connect(), statements.execute, iter([True])

    def execute(given: Connection, query: Any, parameters: Any) -> Any:
        if query is OURS._lock and next(deleted, False):
            connect().execute("DELETE FROM public.entity_versions")
        return run(given, query, parameters)

    monkeypatch.setattr(statements, "execute", execute)
    assert OURS.versions.lock(connection, [KEY]) == {KEY: None}


def test_a_waiting_event_keeps_the_versions_of_its_own_consumer_alone(connect: Callable[[], Connection]) -> None:
    connection, later = connect(), datetime.now(UTC) + timedelta(days=1)
    versions = {Entity(TOPIC, "credited", "A"): 1}
    for ledger in (OURS, THEIRS):
        ledger.versions.lock(connection, versions)
        ledger.versions.advance(connection, versions)
    put_aside(THEIRS, connection, "failed", 60, event(2))
    assert OURS.cleanup.delete_expired(connection, later, 10) == 1
    assert [ledger.versions.lock(connection, versions) for ledger in (OURS, THEIRS)] == [
        dict.fromkeys(versions), versions,
    ]  # fmt: skip


def test_what_a_consumer_needed_of_a_topic_goes_when_it_has_long_not_read_it(connect: Callable[[], Connection]) -> None:
    connection, other = connect(), "other"
    assert OURS.retention.register(connection, 3600, {TOPIC: (None, 0), other: (None, 0)}) == [TOPIC, other]
    THEIRS.retention.register(connection, 3600, {other: (None, 0)})
    connection.execute("UPDATE public.consumer_retention SET seen_at = seen_at - interval '2 hours'")
    assert OURS.retention.register(connection, 3600, {TOPIC: (None, 0)}) == []
    rows = connection.execute("SELECT consumer, topic FROM public.consumer_retention ORDER BY consumer").fetchall()
    assert rows == [("ours", TOPIC), ("theirs", other)]


def test_consumers_in_the_same_tables_leave_each_other_alone(connect: Callable[[], Connection]) -> None:
    connection, first, second = connect(), event(1), event(2)
    ids = {first[1].id, second[1].id}
    for ledger in (OURS, THEIRS):
        assert ledger.processed.claim(connection, ids) == ids
        assert ledger.versions.lock(connection, [KEY]) == {KEY: None}
        ledger.dead_letters.insert(connection, [DeadLetter(*first, "attempts", "", 1)])
        ledger.retries.schedule(
            connection, [ScheduledRetry(*first, "failed", 0), ScheduledRetry(*second, "failed", 60)]
        )
        ledger.retention.register(connection, 3600, {TOPIC: (None, 0)})
    OURS.versions.advance(connection, {KEY: 5})
    OURS.processed.mark(connection, [first[1].id], "dead")
    connection.execute(
        "DELETE FROM public.processed_messages WHERE consumer = 'ours' AND event_id = %s", [second[1].id]
    )
    assert (OURS.retries.count(connection, 9), OURS.dead_letters.count_recent(connection, 60, 9)) == (2, 1)
    (leased,), _ = OURS.retries.lease(connection, 60, 9)
    assert leased.receipt == first[0].receipt
    assert [len(ledger.retries.leased_by(connection, leased.lease)) for ledger in (OURS, THEIRS)] == [1, 0]
    later = datetime.now(UTC) + timedelta(days=1)
    assert OURS.cleanup.delete_dead_letters(connection, later, 0, 9) == 1
    assert OURS.retention.deregister(connection, 0) == (1, None)

    assert stored_outcomes(THEIRS, connection, [*ids]) == dict.fromkeys(ids, "applied")
    assert stored_outcomes(OURS, connection, [*ids]) == {first[1].id: "dead"}
    assert [ledger.versions.lock(connection, [KEY]) for ledger in (OURS, THEIRS)] == [{KEY: 5}, {KEY: None}]
    assert THEIRS.dead_letters.count_recent(connection, 60, 9) == 1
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
        ("gap", lambda ledger, connection: ledger.retries.wake_successors(connection, {KEY: 1}, 9)),
        ("no_handler", lambda ledger, connection: ledger.retries.wake_types(connection, ["credited"], 9)),
    ],
)
def test_only_what_waited_for_this_is_woken(
    connect: Callable[[], Connection], reason: str, wake: Callable[[Ledger, Connection], object]
) -> None:
    connection = connect()
    two, three, five, other = event(2), event(3), event(5), event(4, "renamed")
    put_aside(OURS, connection, reason, 60, three, two, five)
    put_aside(OURS, connection, "failed", 60, other)
    if reason == "gap":  # an older one of the key, and one of the same key elsewhere
        elsewhere = event(4)
        put_aside(OURS, connection, reason, 60, event(1), (replace(elsewhere[0], stream="other"), elsewhere[1]))
    put_aside(THEIRS, connection, reason, 60, two)
    assert OURS.retries.lease(connection, 60, 9)[0] == []
    wake(OURS, connection)
    woken, _ = OURS.retries.lease(connection, 60, 9)
    assert {row.receipt for row in woken} == {"2-0", "3-0"} | ({"5-0"} if reason == "no_handler" else set())
    assert THEIRS.retries.lease(connection, 60, 9)[0] == []


def test_two_at_once_lease_different_events_and_none_waits(connect: Callable[[], Connection]) -> None:
    one, other, events = connect(), connect(), [event(version) for version in range(4)]
    put_aside(OURS, one, "failed", 0, *events)
    other.execute("SET lock_timeout = '1s'")
    with one.transaction():
        held, _ = OURS.retries.lease(one, 60, 2)
        rest, _ = OURS.retries.lease(other, 60, 9)
    assert [row.receipt for row in held + rest] == ["0-0", "1-0", "2-0", "3-0"], "the longest due first"
    assert OURS.retries.lock(other, held) == {row.id for row in held}
    OURS.retries.release(one, held[:1])
    assert OURS.retries.lock(other, held) == {held[1].id}, "what was given back is nobody's"
    again, _ = OURS.retries.lease(other, 60, 9)
    assert [(row.id, row.starts) for row in again] == [(held[0].id, 1)], "it was never started"


def test_what_is_no_event_waits_without_an_id(connect: Callable[[], Connection]) -> None:
    connection, (delivery, _) = connect(), event(1)
    OURS.retries.schedule(connection, [ScheduledRetry(delivery, None, "failed", 60)])
    rows = connection.execute("SELECT stream_id, event_id, type, key, version FROM public.message_failures").fetchall()
    assert rows == [("1-0", None, None, None, None)]


def test_what_the_outbox_keeps_is_the_longest_that_was_seen_of_a_period(connect: Callable[[], Connection]) -> None:
    connection, since = connect(), "SELECT extract(epoch FROM outbox_since)::int FROM public.consumer_retention"
    for seen, kept in ((2000, 2000), (3000, 2000), (1000, 1000)):
        OURS.retention.register(connection, 3600, {TOPIC: (seen, 10**6)})
        assert connection.execute(since).fetchone() == (kept,)


def test_what_another_has_leased_meanwhile_is_not_given_back(connect: Callable[[], Connection]) -> None:
    connection = connect()
    put_aside(OURS, connection, "failed", 0, event(1))
    (late,), _ = OURS.retries.lease(connection, 0, 1)
    (ours,), _ = OURS.retries.lease(connection, 60, 1)
    OURS.retries.release(connection, [late])
    assert [len(OURS.retries.leased_by(connection, row.lease)) for row in (late, ours)] == [0, 1]


def test_what_was_started_and_not_heard_of_comes_alone(connect: Callable[[], Connection]) -> None:
    connection, events = connect(), [event(version) for version in range(3)]
    put_aside(OURS, connection, "failed", 0, *events)
    OURS.retries.lease(connection, 0, 2)
    assert len(OURS.retries.lease(connection, 60, 9, suspects=False)[0]) == 1
    assert [len(OURS.retries.lease(connection, 60, 9)[0]) for _ in range(3)] == [1, 1, 0]


def test_an_event_is_fresh_once(connect: Callable[[], Connection]) -> None:
    connection, known, new = connect(), uuid7(), uuid.uuid4()
    assert OURS.processed.claim(connection, [known]) == {known}
    assert OURS.processed.claim(connection, [known, new]) == {new}
    assert OURS.processed.claim(connection, [known, new]) == set()
    OURS.processed.mark(connection, [known], "waiting")
    assert OURS.processed.claim_waiting(connection, [known, new]) == {known}, "what waited is, once"
    assert OURS.processed.claim_waiting(connection, [known, new]) == set()
    assert stored_outcomes(OURS, connection, [known, new]) == {known: "applied", new: "applied"}


def test_only_this_event_of_this_consumer_is_cancelled(connect: Callable[[], Connection]) -> None:
    connection, job, other = connect(), event(1), event(2)
    for ledger in (OURS, THEIRS):
        put_aside(ledger, connection, "failed", 60, job, other)
    done, unknown, operations = uuid7(), uuid7(), Operations("ours")
    OURS.processed.claim(connection, [done])
    assert operations.actions.cancel(connection, job[1].id) == ("waiting", True)
    assert operations.actions.cancel(connection, job[1].id) == ("cancelled", False)
    assert operations.actions.cancel(connection, done) == ("applied", False)
    assert operations.actions.cancel(connection, unknown) == (None, True)
    ids = [job[1].id, other[1].id]
    assert [list(stored_outcomes(ledger, connection, [each]).values()) for ledger in (OURS, THEIRS) for each in ids] == [
        ["cancelled"], ["waiting"], ["waiting"], ["waiting"],
    ]  # fmt: skip
    assert [ledger.retries.count(connection, 9) for ledger in (OURS, THEIRS)] == [1, 2]


def test_letters_are_chosen_by_all_that_is_said(connect: Callable[[], Connection]) -> None:
    connection, operations = connect(), Operations("ours")
    some = [event(1), event(2, "renamed"), event(3)]
    for (delivery, found), reason in zip(some, ("attempts", "attempts", "rejected"), strict=True):
        OURS.dead_letters.insert(connection, [DeadLetter(delivery, found, reason, "", 1)])
    THEIRS.dead_letters.insert(connection, [DeadLetter(*some[0], "attempts", "", 1)])

    def chosen(**by: object) -> list[int | None]:
        with connection.transaction():
            return [letter.version for letter in operations.dead_letters(connection, Selection(**by))]  # type: ignore[arg-type]

    with connection.transaction():
        first, second, third = operations.dead_letters(connection, Selection())
    assert chosen() == [1, 2, 3]
    assert chosen(numbers=(first.number,), events=(some[2][1].id,)) == [1, 3], "either will do"
    assert chosen(after=first.number, limit=1) == [2]
    assert chosen(reason="attempts", type="credited") == [1]
    assert [chosen(topic=topic) for topic in (TOPIC, "other")] == [[1, 2, 3], []]
    assert [chosen(key=key) for key in "AB"] == [[1, 2, 3], []]
    assert chosen(since=second.last_failed_at, until=third.last_failed_at) == [2], "the end is not in it"
    assert operations.actions.outcomes(connection, [some[0][1].id], lock=False) == {}
