"""Stream trimming, and the consumer lag that servers report afterwards."""

from __future__ import annotations

from collections.abc import Callable

import redis

from examples.failures.harness import Sandbox, Scenario, crash
from examples.failures.system import GROUP, STREAM, PaymentSystem, payments
from outbox.diagnostics.monitoring import status

# Of 1,006 payments, 3 are handled before the consumers go down.

BEFORE_OUTAGE, DURING_OUTAGE = payments(3), payments(1003, first=4)


def naive_maxlen(sandbox: Sandbox) -> str:
    """XADD with MAXLEN = 100 retains the newest 100 entries, even if older ones are unread."""
    system = sandbox.system
    naive_backlog(system, maxlen=100, approximate=False)
    system.drain()
    return system.outcome(1006)


def naive_backlog(system: PaymentSystem, **options: object) -> None:
    system.add(BEFORE_OUTAGE, **options)
    system.drain()
    system.add(DURING_OUTAGE, **options)


def outbox_trimming(sandbox: Sandbox) -> str:
    """The relay trims only entries that every group has acknowledged."""
    system = sandbox.system
    with system.relay(stream_keep_seconds=0) as publish:
        outbox_backlog(system, publish)
        system.consume()
    return system.outcome(1006)


def outbox_backlog(system: PaymentSystem, publish: Callable[[], None]) -> None:
    system.record(BEFORE_OUTAGE)
    publish()
    system.consume()
    system.record(DURING_OUTAGE)
    publish()


def naive_lag(sandbox: Sandbox) -> str:
    """Return the lag that XINFO GROUPS reports after trimming. The true backlog is 1,003 payments."""
    lags = []
    for trim in (by_xtrim, by_xdel):
        system = sandbox.system_on(sandbox.start())
        naive_backlog(system)
        trim(system)
        lags.append(system.redis.xinfo_groups(STREAM)[0]["lag"])
    return "{} / {}".format(*("null" if lag is None else f"{lag:,}" for lag in lags))


def outbox_lag(sandbox: Sandbox) -> str:
    """The backlog is counted from sealed batches in PostgreSQL, so trimming does not affect it."""
    lags = []
    system = sandbox.system
    with system.relay() as publish:
        outbox_backlog(system, publish)
        for trim in (by_xtrim, by_xdel):
            trim(system)
            lags.append(f"{unacknowledged(system):,}")
            publish()  # republishes the deleted entries
    return " / ".join(lags)


def unacknowledged(system: PaymentSystem) -> int:
    """Return the backlog that `outbox status` reports."""
    (stream,) = status(system.relay_settings()).streams
    (group,) = stream.groups
    return group.unacknowledged


def by_xtrim(system: PaymentSystem) -> None:
    """Trim the stream to its newest 100 entries."""
    system.redis.xtrim(STREAM, maxlen=100, approximate=False)


def by_xdel(system: PaymentSystem) -> None:
    """Delete 903 unread entries from the middle of the stream."""
    system.redis.xdel(STREAM, *[entry for entry, _ in system.redis.xrange(STREAM, count=956)][53:])


def naive_acked(sandbox: Sandbox) -> str:
    """Trimming up to the group's read position also deletes pending entries.

    XTRIM ACKED and XACKDEL preserve them, but require Redis 8.2 or later.
    """
    system = sandbox.system
    system.create_group()
    system.add(payments(10))
    done, left = system.read(6), system.read(4)
    system.apply(done.values())
    system.redis.xack(STREAM, GROUP, *done)
    label = "ACKED: "
    try:
        system.redis.execute_command("XTRIM", STREAM, "MAXLEN", "=", 0, "ACKED")
    except redis.ResponseError:  # Valkey, and older Redis
        label = ""
        system.redis.xtrim(STREAM, minid=list(left)[-1], approximate=False)
    claimed = system.redis.xclaim(STREAM, GROUP, "w2", min_idle_time=0, message_ids=list(left))
    system.apply(fields["name"] for _, fields in claimed if fields)
    return label + system.outcome(10)


def outbox_minid(sandbox: Sandbox) -> str:
    """The relay computes the acknowledged position and uses XTRIM MINID, which all servers support."""
    system = sandbox.system
    system.record(payments(10))
    with system.relay(stream_keep_seconds=0) as publish:
        publish()
        sandbox.run_until_killed(crash_on_seventh_payment, system)
        publish()
        left = system.redis.xlen(STREAM)
    system.consume()
    return system.outcome(10) if left == 4 else f"{left} left"


def crash_on_seventh_payment(system: PaymentSystem) -> None:
    system.consume(before_commit=lambda name: crash() if name == "payment-7" else None, batch_size=1)


SCENARIOS = (
    Scenario(
        "maxlen",
        "XADD MAXLEN = 100, and 1,003 payments while the consumers are down",
        naive_maxlen,
        "903 of 1,006 lost",
        outbox_trimming,
        "all 1,006 once",
    ),
    Scenario(
        "acked",
        "trimming with 6 of 10 entries acknowledged; XTRIM ACKED requires Redis 8.2",
        naive_acked,
        {"redis8": "ACKED: all 10 once", "else": "3 of 10 lost"},
        outbox_minid,
        "all 10 once",
    ),
    Scenario(
        "lag",
        "reported lag for a backlog of 1,003, after XTRIM / XDEL of 903 unread entries",
        naive_lag,
        {"redis8": "100 / null", "else": "1,003 / null"},
        outbox_lag,
        "1,003 / 1,003",
    ),
)
