"""The invariants of the idle system."""

from __future__ import annotations

from collections import Counter
from typing import Any

from tests.proof.crash_points.handlers import ATTEMPTS, TOPIC
from tests.proof.crash_points.world import RETENTION_SECONDS, World
from tests.support.relay_harness import version_order


def unsettled(world: World) -> list[str]:
    """Describe the remaining work."""
    found = [f"{g['name'].decode()}: {g['pending']} deliveries are pending" for g in world.groups() if g["pending"]]
    for group in world.groups():  # a worker does not read a stream during its backfill
        if unread := world.redis.xrange(world.key, b"(" + group["last-delivered-id"]):
            found.append(f"{group['name'].decode()}: {len(unread)} entries are unread")
    if waiting := world.one("SELECT count(*) FROM public.message_failures"):
        found.append(f"{waiting} events are in message_failures")
    # No relay answers a new consumer's question about a topic that never had events, as in the job scenarios.
    gaps = world.db.execute("""
        SELECT stream, state, cause, after, through, events FROM public.consumer_gaps
        WHERE state <> 'skipped' OR stream IN (SELECT topic FROM outbox)
    """)
    found += [f"a gap is open: {gap}" for gap in gaps]
    if jobs := world.redis.zcard(f"{world.queue}:batches"):
        found.append(f"{jobs} jobs are outstanding")
    return found


def violations(world: World, complete_stream: bool = True) -> list[str]:
    """Return the violated invariants of the idle system.

    Args:
        complete_stream: Require every event to be in the stream exactly once.
    """
    found = unsettled(world)
    payments = """
        SELECT event_id::text, key, version, fails, paid_at > now() - %s * interval '1 second' FROM public.payments
    """
    rows = world.db.execute(payments, (RETENTION_SECONDS,)).fetchall()
    fixed = world.one("SELECT count(*) FROM public.fixed")
    paid = Counter(row[:3] for row in rows)
    recent = Counter(row[:3] for row in rows if row[4])
    bad = Counter(row[:3] for row in rows if row[3] >= ATTEMPTS and not fixed)
    events = _count(world, "outbox WHERE type = 'paid'")
    for description, expected, actual in (
        ("payments without an event", recent, events),
        ("events without a payment, or past retention", events, recent),
        ("payments without their effect", paid - bad, _count(world, "effects")),
        ("unexpected effects", _count(world, "effects"), paid - bad),
        ("dead letters lost", bad, _count(world, "dead_letters")),
        ("unexpected dead letters", _count(world, "dead_letters", more="WHERE reason <> 'lost'"), bad),
    ):
        if missing := expected - actual:
            found.append(f"{description}: {_describe(missing)}")
    limits = _count(world, "limits", "key, max(version)", "GROUP BY key")
    latest = _count(
        world,
        "payments",
        "key, max(version)",
        "WHERE event_id NOT IN (SELECT event_id FROM public.outbox WHERE topic LIKE 'queue/%') GROUP BY key",
    )
    if limits != latest:
        found.append(f"limits are {sorted(limits - latest)}, expected {sorted(latest - limits)}")
    entries = world.entries()
    published = Counter(fields["id"] for fields in entries)
    recorded = Counter(
        row[0] for row in world.db.execute("SELECT event_id::text FROM public.outbox WHERE topic = %s", (TOPIC,))
    )
    if complete_stream and published != recorded:
        lost, twice = recorded - published, published - recorded
        found.append(f"{lost.total()} events are missing from the stream, and {twice.total()} are unexpected")
    for kind in ("paid", "limited"):
        versioned = [fields for fields in entries if fields["type"] == kind and "version" in fields]
        for key, versions in version_order(versioned).items():
            if versions != sorted(versions):
                found.append(f"key {key} is published in the order {versions}")
    return found


def _count(world: World, table: str, columns: str = "event_id::text, key, version", more: str = "") -> Counter[Any]:
    return Counter(world.db.execute(f"SELECT {columns} FROM public.{table} {more}").fetchall())  # noqa: S608 - constant arguments


def _describe(events: Counter[tuple[str, str, int]]) -> str:
    return ", ".join(f"{key} version {version} ({times})" for (_, key, version), times in sorted(events.items())[:5])
