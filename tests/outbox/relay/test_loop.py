"""Relay iterations, standby, outages and shutdown."""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest
import redis

from outbox.embedded import ValkeyServer
from outbox.errors import NotYetSafe, SchemaError, TransportUnavailable
from outbox.relay import Counts, Relay
from outbox.relay.sleep import Pause
from outbox.telemetry import Measurement, Published, ReplicaWaitTimedOut, RoundFailed, StandBy
from tests.outbox.relay.groups import assert_all_applied
from tests.support import loop_clock
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually


@pytest.mark.long
def test_run_once_returns_counts(harness: RelayHarness) -> None:
    relay = harness.relay(batch_rows=4)
    assert relay.run_once() == Counts()
    harness.write(10)
    assert relay.run_once() == Counts(sealed=10, published=10)
    assert relay.run_once() == Counts()
    harness.redis.delete(harness.key())
    relay._context.marker_check.trigger()
    assert relay.run_once() == Counts(repaired=10)


@pytest.mark.long
@pytest.mark.usefixtures("slow_publishing")
def test_backlog_does_not_starve_marker_checks(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.relay.context._TIME_SLICE_SECONDS", 0)
    relay = harness.relay(batch_rows=1, check_seconds=0.001)
    harness.write(50)
    counts = relay.run_once()
    assert 0 < counts.sealed == counts.published < 50


@pytest.mark.parametrize(
    ("counts", "pause"),
    [(Counts(standing_by=True), 7), (Counts(sealed=1), 0.01), (Counts(repaired=1), 0.01), (Counts(), 0.5)],
)
def test_poll_interval_depends_on_activity(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, counts: Counts, pause: float
) -> None:
    relay = harness.relay(check_seconds=7, poll_min_seconds=0.01, poll_max_seconds=0.5)
    pauses: list[float] = []

    def sleep(chosen: Pause) -> None:
        pauses.append(chosen.seconds)
        relay.stop()

    def iterate() -> Counts:
        loop_clock.advance(10)
        return counts

    loop_clock.stop()
    monkeypatch.setattr(relay, "run_once", iterate)
    monkeypatch.setattr(relay, "_sleep", sleep)
    relay.run()
    assert pauses == [pause]


@pytest.mark.long
def test_close_disconnects_from_postgresql(harness: RelayHarness) -> None:
    relay = harness.relay()
    relay.run_once()
    connection = relay._context._connection
    assert connection is not None
    relay.close()
    assert connection.closed


@pytest.mark.long
def test_relay_that_loses_the_seal_race_stands_by(harness: RelayHarness) -> None:
    seen: list[Measurement] = []
    first = harness.relay(batch_rows=5)
    second = harness.relay(batch_rows=5, check_seconds=60, trim_seconds=60, observer=seen.append)
    drain(first), drain(second)
    harness.write(5)
    drain(first)
    harness.write(5)
    assert second.run_once().standing_by  # it attempts to seal batch 1
    assert harness.length() == 5
    drain(second), drain(first)
    assert harness.ids() == harness.outbox()
    assert [m for m in seen if isinstance(m, StandBy)] == [StandBy(1), StandBy(None)]


@pytest.mark.long
def test_run_publishes_until_stop(harness: RelayHarness) -> None:
    with running(harness.relay()):
        ids = harness.write(3)
        eventually(lambda: harness.ids() == ids)


@pytest.mark.long
def test_sigterm_stops_an_idle_relay(harness: RelayHarness) -> None:
    process = harness.start()
    eventually(harness.relays_connected)
    process.terminate()
    assert process.wait(60) == 0


@pytest.mark.long
def test_sigterm_stops_the_relay_after_batches_in_flight(harness: RelayHarness) -> None:
    harness.fill(2000)
    blocker = harness.connect()
    blocker.execute("""
        INSERT INTO public.outbox_batch (seq, epoch, prev, snap, after, last, done, events)
        VALUES (5, 1, pg_current_snapshot(), pg_current_snapshot(), 0, 1, true, 1)
    """)  # not committed, so the relay waits when it seals batch 5
    process = harness.start(OUTBOX_BATCH_ROWS="2", OUTBOX_CHECK_SECONDS="60", OUTBOX_TRIM_SECONDS="60")
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE %s = ANY (pg_blocking_pids(pid))"
    eventually(lambda: harness.length() and harness.one(waiting, blocker.info.backend_pid))
    process.terminate()
    blocker.rollback()
    assert process.wait(60) == 0
    assert 10 <= harness.length() < 2000
    assert harness.length() == harness.one("SELECT sum(events) FROM public.outbox_batch")


@contextmanager
def running(relay: Relay) -> Iterator[None]:
    """Run a relay in a thread until the block exits."""
    thread = threading.Thread(target=relay.run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        relay.stop()
        thread.join(60)
    assert not thread.is_alive()


@pytest.mark.long
def test_nothing_counts_as_published_while_redis_is_unavailable(
    own_valkey: Callable[..., ValkeyServer], database_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The relay retries through refused connections and then through timeouts."""
    caplog.set_level(logging.DEBUG, "outbox")
    server = own_valkey(settings={"appendonly": "yes"})

    def attempts() -> int:
        return sum(getattr(record, "action", "") == "relay_waits" for record in caplog.records)

    with RelayHarness(database_url, server.url) as harness:
        seen: list[Measurement] = []

        def published() -> int:
            return sum(m.events for m in seen if isinstance(m, Published))

        relay = harness.relay(observer=seen.append)
        drain(relay)
        server.stop()
        harness.write(5)
        with pytest.raises(TransportUnavailable):  # run_once does not retry
            relay.run_once()
        with running(relay):
            eventually(lambda: attempts() >= 5)
            assert published() == 0
            server.start()
            eventually(lambda: harness.ids() == harness.outbox(), ignoring=(redis.RedisError,))
            eventually(lambda: published() == 5)

        # A publish that times out may succeed without being measured, so only this relay has a short timeout.
        relay = harness.relay(observer=seen.append, redis_timeout_seconds=0.2)
        eventually(lambda: drain(relay), ignoring=(TransportUnavailable,))
        before = attempts()
        server.pause()
        harness.write(5)
        with running(relay):
            eventually(lambda: attempts() >= before + 3)
            assert published() == 5
            server.resume()
            eventually(lambda: set(harness.ids()) == set(harness.outbox()))
        assert harness.ids() == harness.outbox()
        assert_all_applied(harness)


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "measured"),
    [
        (NotYetSafe("replicas: 0 of 1", "WAIT"), ReplicaWaitTimedOut("WAIT")),
        (TransportUnavailable("gone", "LOADING"), RoundFailed("LOADING")),
    ],
)
def test_failed_iteration_is_measured(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, error: TransportUnavailable, measured: Measurement
) -> None:
    seen: list[Measurement] = []
    relay = harness.relay(observer=seen.append)
    monkeypatch.setattr(relay._context.transport, "publish", lambda parts: [error] * len(parts))
    harness.write()
    with pytest.raises(type(error)):
        relay.run_once()
    assert [m for m in seen if isinstance(m, ReplicaWaitTimedOut | RoundFailed)] == [measured]


def test_an_outbox_without_tables_is_refused(empty_database_url: str, redis_url: str) -> None:
    with RelayHarness(empty_database_url, redis_url) as harness, pytest.raises(SchemaError, match="outbox migrate"):
        harness.relay().run_once()


@pytest.mark.long
def test_plans_of_a_relay_use_indexes(harness: RelayHarness) -> None:
    relay = harness.relay()
    relay.run_once()
    assert relay._context.connect().execute("SHOW enable_seqscan").fetchone() == ("off",)


@pytest.mark.long
def test_relay_publishes_without_partition_privileges(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.maintenance._PARTITION_SECONDS", 0)
    monkeypatch.setattr("outbox.relay.maintenance._RESTING_PARTITION_SECONDS", 0)
    role = f"relay_{secrets.token_hex(4)}"
    harness.db.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{role}'")
    try:
        harness.db.execute(f"""
            GRANT SELECT ON public.outbox, public.outbox_default, public.outbox_schema_version TO {role};
            GRANT SELECT ON public.outbox_name TO {role};
            GRANT SELECT, INSERT ON public.outbox_batch, public.outbox_stream, public.outbox_epoch TO {role};
            GRANT SELECT, INSERT, UPDATE ON public.outbox_group TO {role};
            GRANT SELECT, INSERT, UPDATE, DELETE ON public.outbox_pause, public.outbox_lease TO {role}
        """)
        harness.write(5)
        parts = urlsplit(harness.database_url)
        address = parts._replace(netloc=f"{role}:{role}@{parts.hostname}:{parts.port}").geturl()
        relay = harness.relay(database_url=address)
        with caplog.at_level(logging.WARNING):
            assert drain(relay) == Counts(sealed=5, published=5)
            relay.run_once()
        assert [r.action for r in caplog.records if hasattr(r, "action")] == ["partitions_denied", "retention_denied"]
        relay.close()
    finally:
        harness.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.long
def test_frequent_inspection_does_not_starve_publishing(harness: RelayHarness) -> None:
    relay = harness.relay(trim_seconds=0.001, check_seconds=0.001, batch_rows=2)
    harness.write(1)
    relay.run_once()
    harness.write(100)
    assert relay.run_once().published == 100
