"""Fixed example data for dashboard screenshots and browser tests."""

from __future__ import annotations

import math
import time
import uuid
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from consumer.dashboard.cache import History
from consumer.dashboard.sources import Sources
from outbox.diagnostics.models import (
    FailureCounts,
    GroupStatus,
    Overview,
    QueueBacklog,
    QueueStatus,
    Status,
    StreamStatus,
)
from outbox.diagnostics.rates import Rates, StatusSnapshot
from outbox.diagnostics.trace import EventHistory, Trace
from outbox.doctor import Finding
from outbox.extension import FailureRecord, LedgerRow
from outbox.store import OutboxRow, SealedBatch
from outbox.transport.reports import ConsumerStatus, FailureSummary
from outbox.transport.workers import HandlerTotals, RunningCall, WorkerReport

NOON = datetime(2026, 3, 14, 12, 0, tzinfo=UTC)
EVENT = uuid.UUID("019ceca1-9d3c-7c21-8a40-5f1b2c3d4e5f")
BATCH = 41_022
#: Count and age of unsealed events by topic. Tests may change it.
UNSEALED = {"payments": (38, 0.02), "customers": (4, 0.01)}


def group(name: str, unacknowledged: int, age: float | None, *, dead: int = 0, waiting: int = 0) -> GroupStatus:
    return GroupStatus(
        name,
        unacknowledged,
        age,
        max(0, unacknowledged - 500),
        min(unacknowledged, 500),
        age,
        BATCH,
        0.2,
        0.1,
        True,
        dead,
        waiting,
        None,
    )


def status() -> Status:
    def stream(name: str, entries: int, *groups: GroupStatus) -> StreamStatus:
        return StreamStatus(name, BATCH, BATCH, 0, None, entries, 0, None, None, None, list(groups))

    return Status(
        2,
        1,
        BATCH,
        0.31,
        None,
        dict(UNSEALED),
        [
            stream("customers", 1_204, group("wallet", 6, 0.1), group("search-index", 0, None)),
            stream("invoices", 312, group("accounting-of-the-eastern-region", 0, None)),
            stream("payments", 18_650, group("wallet", 46, 0.1, dead=14, waiting=52), group("reports", 12_480, 264.0)),
        ],
        [],
        consumers=[
            ConsumerStatus("mailer", ["queue/mail"], workers=2),
            ConsumerStatus("printer", ["queue/receipts"], workers=1),
            ConsumerStatus("reports", ["payments"], reported_seconds=1),
            ConsumerStatus(
                "wallet",
                ["customers", "payments"],
                [
                    FailureSummary("payments", "retrying", "ConnectionRefusedError", 52, 95),
                    FailureSummary("payments", "dead", "InsufficientFunds", 7, 1260),
                    FailureSummary("payments", "dead", "Reject", 4, 1140),
                    FailureSummary("payments", "dead", "ReadTimeout", 3, 1020),
                ],
                workers=4,
                is_local=True,
            ),
        ],
    )


def queues() -> list[QueueStatus]:
    due = datetime.now(UTC) + timedelta(hours=6)
    return [
        QueueStatus(
            "mail", "mailer", True, {"high": 2, "normal": 31, "low": 0}, 1.4, 120, due, 8, 0, 0, 0, {"completed": 1000}
        ),
        QueueStatus(
            "receipts",
            "printer",
            True,
            {"high": 0, "normal": 0, "low": 0},
            None,
            0,
            None,
            1,
            0,
            0,
            0,
            {"completed": 412},
        ),
    ]


def findings() -> list[Finding]:
    return [
        Finding("database-fsync", "ok", "fsync is on"),
        Finding(
            "idle-in-transaction",
            "warning",
            "pid 4711 (psql, reporting) has been idle in a transaction for 9 min",
            "Commit the transaction or terminate it: SELECT pg_terminate_backend(4711).",
        ),
    ]


def trace(_id: uuid.UUID, payload: bool, **_options: object) -> Trace:
    def at(milliseconds: int) -> datetime:
        return NOON + timedelta(milliseconds=milliseconds)

    dead = FailureRecord(
        "wallet",
        3,
        "payments",
        "attempts",
        5,
        "InsufficientFunds",
        "wallet w1207 has 12.50 but 480.00 is required",
        at(31),
        at(61_904),
        None,
    )
    return Trace(
        EVENT,
        at(90_000),
        "public",
        OutboxRow(EVENT, 8_204_118, "771", "payments", "payment.received", "w1207", 12, 74, None, at(0)),
        b'{\n  "amount_cents": 48000\n}' if payload else None,
        kept_since=NOON - timedelta(days=7),
        sealed=True,
        batch=SealedBatch(BATCH, 38, at(4)),
        relays=2,
        stream="payments",
        published_batch=BATCH,
        entry=f"{at(6).timestamp() * 1000:.0f}-0",
        ledger=[LedgerRow("reports", "applied", at(41)), LedgerRow("wallet", "dead", at(61_904))],
        dead=[dead],
        waiting=[],
    )


def snapshot(_previous: StatusSnapshot | None) -> StatusSnapshot:
    waiting = [
        QueueBacklog(
            queue.queue,
            queue.consumer,
            {"ready": sum(queue.ready.values()), "running": queue.running, "delayed": queue.delayed},
            0,
            queue.oldest_ready_seconds,
            0.0,
        )
        for queue in queues()
    ]
    failures = FailureCounts({}, {("payments", "wallet"): 14}, {("payments", "wallet"): 52})
    rates = Rates(412, 409, {("payments", "wallet"): 371, ("payments", "reports"): 190, ("customers", "wallet"): 38})
    overview = Overview(replace(status(), queues=waiting), failures, {}, 0.2)
    return StatusSnapshot(time.monotonic(), overview, rates)


def workers() -> list[WorkerReport]:
    mail = [
        RunningCall("queue/mail", "shop.tasks.send_statement", uuid.UUID(int=EVENT.int + 1), 1, 754.0),
        RunningCall("queue/mail", "shop.tasks.send_receipt", uuid.UUID(int=EVENT.int + 2), 1, 1.8),
    ]
    payment = RunningCall("payments", "payment.received", EVENT, 200, 0.3)
    handlers = [
        HandlerTotals("payment.received", 1_113, 52, 311.6, 2.4),
        HandlerTotals("customer.updated", 22_800, 0, 41.0, 0.06),
    ]
    topics = ["payments", "customers"]
    return [
        WorkerReport("mailer", "app1-2204-7be01c", "app1-2204", ["queue/mail"], 8, 11_520, 2, mail),
        WorkerReport("mailer", "app2-1873-f3a95d", "app2-1873", ["queue/mail"], 8, 11_460, 0, [], 22),
        WorkerReport("wallet", "app1-2210-04c6e2", "app1-2210", topics, 1, 11_520, 1, [payment], handlers=handlers),
    ]


SOURCES = Sources(snapshot, workers, findings, trace, lambda _key, **_options: EventHistory([trace(EVENT, False)]))


def history() -> History:
    """Return samples for the last ten minutes."""
    samples, now = History(), time.monotonic()
    for n in range(118):
        wave = 1 + 0.4 * math.sin(n / 9) + 0.25 * math.sin(n * 1.7) + 0.1 * math.sin(n * 4.1)
        numbers = {
            "unpublished": 42 * wave,
            "streams": 20_166 * (0.5 + n / 236) * (1 + 0.03 * math.sin(n * 2.3)),
            "consumers": 12_573 * max(0, (n - 60) / 58) ** 1.2 + 60 * wave,
            "failures": 14 + max(0, n - 98) * 52 / 19,
        }
        samples.add(numbers, now - 5 * (118 - n))
    return samples


_FAILURES = [
    ("attempts", "InsufficientFunds", "wallet w{} has 12.50 but 480.00 is required"),
    ("rejected", "Reject", "there is no payment {} to refund"),
    ("attempts", "ReadTimeout", "rates.example.com: no response within 5 s"),
]

_ORDER = (0, 0, 1, 0, 2, 0, 1, 1, 0, 2, 0, 0, 1, 2)


def insert_dead_letters(connection: psycopg.Connection[Any]) -> None:
    """Insert dead letters 1 to 14."""
    for n in range(14):
        reason, kind, error = _FAILURES[_ORDER[n]]
        connection.execute(
            "INSERT INTO public.dead_letters (consumer, stream, stream_id, event_id, reason, error, fields, attempts, "
            "created_at, topic, type, key, error_class, first_failed_at) "
            "VALUES ('wallet', 'payments', %s, %s, %s, %s, %s, %s, %s, 'payments', %s, %s, %s, %s)",
            (
                f"17735{n}-0",
                uuid.UUID(int=EVENT.int + n),
                reason,
                error.format(1200 + n),
                [b"data", b"{}"],
                1 if reason == "rejected" else 5,
                NOON + timedelta(seconds=61 * n),
                "payment.refunded" if reason == "rejected" else "payment.received",
                f"w{1200 + n}",
                kind,
                NOON + timedelta(seconds=40 * n),
            ),
        )


#: A day with a peak, an outage in the night, and 52 events that are retrying or wait behind them.
_ACTIVITY = """
    INSERT INTO processed_messages (consumer, event_id, processed_at)
    SELECT 'wallet', gen_random_uuid(), now() - n * interval '30 minutes'
    FROM generate_series(0, 47) AS n, generate_series(1, (330 + 220 * cos(n / 7.0) + 40 * sin(n * 2.1))::int)
    WHERE n NOT IN (29, 30);

    INSERT INTO failure_history (consumer, topic, reason, attempts, failed_at, action)
    SELECT 'wallet', 'payments', 'attempts', 5, now() - n * interval '30 minutes', 'requeued'
    FROM (VALUES (8, 2), (17, 1), (29, 74), (30, 61)) AS failures (n, events), generate_series(1, events);

    INSERT INTO message_failures (consumer, stream, stream_id, topic, event_id, type, key, fields, reason, attempts,
                                  tries, error_class, error, next_attempt_at)
    SELECT 'wallet', 'payments', n || '-0', 'payments', gen_random_uuid(), 'payment.received',
           'w' || 1300 + CASE WHEN n > 43 THEN n % 4 / 3 ELSE n END, '{}', reason, tries, tries, class,
           class || ': rates.example.com refused the connection (rates.py:31 in convert)', now() + interval '1 minute'
    FROM generate_series(0, 51) AS n, LATERAL (
        SELECT 'failed', 3, 'ConnectionRefusedError' WHERE n <= 43 UNION ALL SELECT 'key_blocked', 0, NULL WHERE n > 43
    ) AS failure (reason, tries, class);

    INSERT INTO consumer_key_backlog (consumer, topic, key, event_id)
    SELECT consumer, topic, key, event_id FROM message_failures ORDER BY id;
"""


def insert_activity(connection: psycopg.Connection[Any]) -> None:
    """Insert the rows behind the page of consumer `wallet`."""
    connection.execute(_ACTIVITY)
