"""Due retries are leased by priority, in the proportions of a queue, at a cost independent of the waiting rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import pytest

from consumer.ledger import Connection, DeadLetter, LeasedRetry, Ledger, Operations, ScheduledRetry
from outbox.envelope import Envelope, uuid7
from outbox.transport import Delivery

QUEUE = "queue/mail"


@pytest.fixture
def shared_tables(request: pytest.FixtureRequest) -> str | None:
    """A test of the planner's statistics needs a new database."""
    return None if "statistics" in request.fixturenames else ""


@pytest.fixture
def connection(connect: Callable[[], Connection]) -> Connection:
    return connect()


@pytest.fixture
def ledger() -> Ledger:
    return Ledger("mailer")


def job(priority: str, number: int = 0, stream: str = QUEUE) -> tuple[Delivery, Envelope[object]]:
    """Return a job whose receipt is its priority and number. Its type and key could be mistaken for a priority."""
    found: Envelope[object] = Envelope(uuid7(), stream, "priority", b"{}", {}, "high", None)
    fields = {b"id": str(found.id).encode(), b"type": b"priority", b"high": b"", b"data": b"{}"}
    if priority != "normal":
        fields[b"priority"] = priority.encode()
    return Delivery(stream, f"{priority}-{number}", fields), found


def schedule(ledger: Ledger, connection: Connection, priority: str, count: int = 1, seconds: float = 0) -> None:
    retries = [ScheduledRetry(*job(priority, number), "failed", seconds) for number in range(count)]
    ledger.retries.schedule(connection, retries)


def lease(ledger: Ledger, connection: Connection, limit: int) -> list[LeasedRetry]:
    return ledger.retries.lease(connection, 60, limit)[0]


def priorities(leased: Sequence[LeasedRetry]) -> list[str]:
    return [row.receipt.partition("-")[0] for row in leased]


def test_higher_priorities_come_first_and_then_the_longest_due(ledger: Ledger, connection: Connection) -> None:
    schedule(ledger, connection, "low", 2)
    schedule(ledger, connection, "normal", 2)
    schedule(ledger, connection, "high")
    schedule(ledger, connection, "high", seconds=60)
    assert [row.receipt for row in lease(ledger, connection, 9)] == ["high-0", "normal-0", "normal-1", "low-0", "low-1"]


@pytest.mark.long
@pytest.mark.parametrize("limit", [1, 3, 16, 48])
@pytest.mark.parametrize(
    "shares", [{"low": 1, "normal": 4, "high": 11}, {"low": 1, "normal": 15}, {"low": 1, "high": 15}], ids=str
)
def test_any_16_leased_jobs_include_the_lower_priorities(
    ledger: Ledger, connection: Connection, shares: dict[str, int], limit: int
) -> None:
    with connection.transaction():
        for priority in shares:
            schedule(ledger, connection, priority, 48)
    leased = priorities([row for _ in range(48 // limit) for row in lease(ledger, connection, limit)])
    assert len(leased) == 48
    for start in range(48 - 15):
        assert Counter(leased[start : start + 16]) == shares


def test_a_released_job_keeps_its_priority(ledger: Ledger, connection: Connection) -> None:
    schedule(ledger, connection, "high")
    schedule(ledger, connection, "low")
    ledger.retries.release(connection, lease(ledger, connection, 1))
    assert priorities(lease(ledger, connection, 9)) == ["high", "low"]


def test_a_row_of_an_earlier_release_gains_its_priority_when_it_fails(ledger: Ledger, connection: Connection) -> None:
    delivery, found = job("high")
    ledger.retries.schedule(connection, [ScheduledRetry(delivery, found, "failed", 0)])
    connection.execute("UPDATE public.message_failures SET priority = DEFAULT")
    (leased,) = lease(ledger, connection, 1)
    ledger.retries.schedule(connection, [ScheduledRetry(leased, found, "failed", 0)])
    assert connection.execute("SELECT priority FROM public.message_failures").fetchall() == [("high",)]


@pytest.mark.parametrize("is_requeued", [False, True])
@pytest.mark.parametrize(
    ("stream", "header", "stored"),
    [
        (QUEUE, "high", "high"),
        (QUEUE, "normal", "normal"),
        (QUEUE, "low", "low"),
        (QUEUE, "urgent", "normal"),
        ("payments", "high", "normal"),
    ],
)
def test_only_a_jobs_valid_priority_is_stored(
    ledger: Ledger, connection: Connection, stream: str, header: str, stored: str, is_requeued: bool
) -> None:
    delivery, found = job(header, stream=stream)
    if is_requeued:
        ledger.dead_letters.insert(connection, [DeadLetter(delivery, found, "attempts", "", 1)])
        [(number,)] = connection.execute("SELECT id FROM public.dead_letters")
        Operations(ledger.consumer).actions.requeue(connection, [number], [])
    else:
        ledger.retries.schedule(connection, [ScheduledRetry(delivery, found, "failed", 0)])
    assert connection.execute("SELECT priority FROM public.message_failures").fetchall() == [(stored,)]


def insert_rows(connection: Connection, count: int, priority: str, due_in: str | None) -> None:
    """Insert waiting rows, which are parked behind their key if `due_in` is None."""
    statement = """
        INSERT INTO public.message_failures (
            consumer, stream, stream_id, topic, event_id, fields, reason, priority, next_attempt_at)
        SELECT 'mailer', %(queue)s, %(priority)s || '-' || n, %(queue)s, gen_random_uuid(), '{data,1}', %(reason)s,
               %(priority)s, clock_timestamp() + %(due_in)s::interval
        FROM generate_series(1, %(count)s) AS n
    """
    reason = "failed" if due_in else "key_blocked"
    values = {"queue": QUEUE, "priority": priority, "reason": reason, "due_in": due_in, "count": count}
    connection.execute(statement, values)


@pytest.mark.long
@pytest.mark.parametrize("statistics", ["none", "stale", "current"])
@pytest.mark.parametrize(
    ("priority", "due_in"), [("low", "-1 hour"), ("normal", "-1 hour"), ("high", "1 hour"), ("normal", None)]
)
def test_a_lease_reads_few_of_the_waiting_rows(
    ledger: Ledger, connection: Connection, priority: str, due_in: str | None, statistics: str
) -> None:
    connection.execute("ALTER TABLE public.message_failures SET (autovacuum_enabled = false)")
    if statistics == "stale":
        insert_rows(connection, 1000, "normal", "-1 hour")
        connection.execute("ANALYZE public.message_failures")
    insert_rows(connection, 5000, priority, due_in)
    insert_rows(connection, 1, "high", "-1 second")
    if statistics == "current":
        connection.execute("ANALYZE public.message_failures")
    rows_read = """
        SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'message_failures%'
    """
    with connection.transaction():
        [(before,)] = connection.execute(rows_read)
        leases = [lease(ledger, connection, 10) for _ in range(12)]  # enough to be prepared, with a generic plan
        [(after,)] = connection.execute(rows_read)
    assert priorities(leases[0])[0] == "high"
    assert 0 < after - before < 2000
