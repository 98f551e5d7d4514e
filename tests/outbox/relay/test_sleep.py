"""A commit wakes an idle relay, and producers never depend on the notification."""

from __future__ import annotations

import os
import secrets
import select
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import psycopg
import pytest

from outbox import clock
from outbox.embedded import PostgresServer
from outbox.postgres import schema as schemas
from outbox.relay import Counts, Relay
from outbox.relay.sleep import Activity, Pause
from outbox.settings import RelaySettings
from outbox.store.batches import BatchQueries
from outbox.store.windows import WindowQueries
from outbox.telemetry import Measurement, RoundFailed, Sealed
from tests.outbox.installations import install_outbox
from tests.support import loop_clock
from tests.support.bouncer import Bouncer
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually

#: Longer than any test, so that only a notification or a stop can end a sleep.
FOREVER = 3600.0
HOLDERS = """
    SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock'
        AND (classid::bigint << 32 | objid::bigint) = hashtextextended('public', 14)
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
"""
SESSION_STATE = """
    SELECT current_setting('idle_session_timeout'), current_setting('idle_in_transaction_session_timeout'),
           current_setting('synchronous_commit'), (SELECT count(*) FROM pg_listening_channels())
"""
INSERT = "INSERT INTO {}.outbox (event_id, topic, type, data) VALUES (gen_random_uuid(), 'a', 'b', '1')"


@contextmanager
def running(relay: Relay, interval: float = FOREVER) -> Iterator[threading.Event]:
    """Run a relay whose sleeps last `interval`. The event is set when it waits for a notification."""
    asleep = threading.Event()
    sleep = relay._sleeper.sleep
    wait = relay._sleeper._wait_for_commit

    def announce_and_wait(*arguments: Any) -> bool:
        asleep.set()
        return wait(*arguments)

    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr("outbox.relay.sleep._GRACE_SECONDS", FOREVER)
        patch.setattr(relay._sleeper, "sleep", lambda connection, *_: sleep(connection, interval, interval))
        patch.setattr(relay._sleeper, "_wait_for_commit", announce_and_wait)
        result = pool.submit(relay.run)
        try:
            yield asleep
        finally:
            relay.stop()
            result.result(30)


def locked(harness: RelayHarness, **options: Any) -> Relay:
    """Return a relay that has drained the outbox and holds the lock."""
    relay = harness.relay(**options)
    drain(relay)
    relay._sleep(Pause(0, 0))
    assert harness.one(HOLDERS)
    return relay


def session_state(relay: Relay) -> Any:
    return relay._context.connect().execute(SESSION_STATE).fetchone()


def ends_early(relay: Relay, seconds: float) -> bool:
    """Sleep for up to `seconds`, and return whether a notification ended the sleep."""
    deadline = clock.monotonic() + seconds
    relay._sleep(Pause(seconds, seconds))
    return clock.monotonic() < deadline


def name_absent_standby(harness: RelayHarness, relay: Relay) -> None:
    """Reload the server with a synchronous standby, and wait until commits wait for it."""
    harness.db.execute("ALTER SYSTEM SET synchronous_standby_names = 'absent'")
    harness.db.execute("SELECT pg_reload_conf()")
    connection = relay._context.connect()
    eventually(lambda: connection.execute("SHOW synchronous_standby_names").fetchone() == ("absent",))
    harness.db.execute("CHECKPOINT")  # the checkpointer applies the setting


def listener(harness: RelayHarness) -> psycopg.Connection[Any]:
    connection = harness.connect(autocommit=True)
    connection.execute(f"LISTEN outbox_wake_{harness.one('SELECT to_hex(hashtextextended(%s, 14))', 'public')}")
    connection.execute("LISTEN done")
    return connection


def notifications(harness: RelayHarness, connection: psycopg.Connection[Any]) -> int:
    """Count the notifications committed so far, which arrive in commit order."""
    harness.db.execute("NOTIFY done")
    channels: list[str] = []
    while "done" not in channels:
        channels += [each.channel for each in connection.notifies(stop_after=1)]
    return channels.index("done")


def new_activity(**settings: Any) -> Activity:
    return Activity(RelaySettings(database_url="postgresql:///unused", redis_url="redis://unused", **settings), 0)


def pauses_at(activity: Activity, rate: int, seal_seconds: float = 0.0) -> list[Pause]:
    """Return the pauses during one second of single events at `rate`."""
    return [activity.pause_after(Counts(sealed=1), number / rate, seal_seconds=seal_seconds) for number in range(rate)]


@pytest.mark.parametrize(("rate", "seal_ms"), [(10, 1), (180, 1), (100, 4), (50, 8), (10, 20)])
def test_relay_sleeps_after_each_event_at_a_low_rate(rate: int, seal_ms: int) -> None:
    assert set(pauses_at(new_activity(), rate, seal_ms / 1000)) == {Pause(0.002, 0.1)}


@pytest.mark.parametrize("flush_ms", [1, 4, 8, 20, 100, 500])
def test_producers_that_commit_one_flush_at_a_time_are_not_asked_to_notify(flush_ms: int) -> None:
    rate = 1000 // flush_ms
    pauses = pauses_at(new_activity(), rate, flush_ms / 1000)
    assert set(pauses[rate // 10 :]) == {Pause(0.002)}


def test_one_slow_seal_is_soon_forgotten() -> None:
    activity = new_activity()
    assert activity.pause_after(Counts(sealed=1), 0, seal_seconds=1) == Pause(0.002)
    assert set(pauses_at(activity, 100, 0.001)[50:]) == {Pause(0.002, 0.1)}


def test_idle_relay_sleeps_however_slow_its_last_seal_was() -> None:
    activity = new_activity()
    activity.pause_after(Counts(sealed=1), 0, seal_seconds=60)
    assert activity.pause_after(Counts(), 0.1, seal_seconds=60) == Pause(pytest.approx(0.01), 0.1)


def test_busy_producers_are_not_asked_to_notify_until_they_slow_down() -> None:
    activity = new_activity()
    assert set(pauses_at(activity, 1000)[25:]) == {Pause(0.002)}
    assert activity.pause_after(Counts(sealed=1), 1.5) == Pause(0.002, 0.1)


def test_relay_that_was_not_notified_polls_until_it_is_idle() -> None:
    activity = new_activity(poll_max_seconds=1)
    activity.pause_after(Counts(sealed=1), 0)
    assert activity.pause_after(Counts(), 0.05) == Pause(pytest.approx(0.005))
    assert activity.pause_after(Counts(), 0.5) == Pause(0.05, 0.1)
    assert activity.pause_after(Counts(), 60) == Pause(1, 1)


def test_relay_keeps_the_lock_after_an_empty_poll_unless_producers_are_busy() -> None:
    activity = new_activity()
    activity.pause_after(Counts(sealed=1), 0)
    assert activity.pause_after(Counts(), 0.01, has_lock=True) == Pause(0.002, 0.1)
    assert activity.pause_after(Counts(sealed=30), 0.02, has_lock=True) == Pause(0.002)


def test_sleep_does_not_delay_catching_up() -> None:
    assert new_activity().pause_after(Counts(sealed=1, behind=1), 1) == Pause(0.002)


def test_sleep_does_not_exceed_the_maximum_poll_interval() -> None:
    assert new_activity(poll_max_seconds=0.01).pause_after(Counts(sealed=1), 1) == Pause(0.002, 0.01)


@pytest.mark.parametrize(("due_in", "sleep"), [(60, 1), (0.5, 0.5), (0.01, 0.1), (-60, 0.1)])
def test_notified_relay_sleeps_until_its_next_task(due_in: float, sleep: float) -> None:
    assert new_activity().pause_after(Counts(), 100, due_at=100 + due_in) == Pause(0.1, sleep)


@pytest.mark.parametrize("seconds", [0.01, 0.1, 5])
def test_configured_poll_interval_is_kept(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    assert new_activity(poll_max_seconds=seconds).pause_after(Counts(), 100, due_at=101) == Pause(seconds, seconds)
    monkeypatch.setenv("OUTBOX_POLL_MAX_SECONDS", str(seconds))
    assert new_activity().pause_after(Counts(), 100, due_at=101) == Pause(seconds, seconds)


def test_sleep_does_not_count_as_a_standstill() -> None:
    assert new_activity(standstill_seconds=1).pause_after(Counts(), 100, due_at=200) == Pause(0.1, 0.5)


@pytest.mark.long
@pytest.mark.parametrize("name", ["", "shop"])
def test_every_periodic_task_can_end_the_sleep(harness: RelayHarness, name: str) -> None:
    loop_clock.stop()
    now = loop_clock.now()
    harness.write()
    relay = harness.relay(name=name) if name else harness.relay()
    relay.run_once()
    relay.run_once()
    assert relay._due_at == now + 1, "no task stays due"

    timers = [*relay._context.pace._timers, relay._maintenance.retention_timer]
    if not name:
        timers.remove(relay._registrar._timer)
    for timer in timers:
        timer.reset(0.5)
        assert relay._due_at == now + 0.5
        timer.reset(1)

    relay._backfills._served_at["ledger", harness.topic] = now
    assert relay._due_at <= now + 0.1, "a backfill is active"


@pytest.mark.long
def test_stop_in_a_forked_child_does_not_disturb_the_sleep(harness: RelayHarness) -> None:
    relay = locked(harness)
    relay._sleep(Pause(0, 0))
    relay._sleeper.interrupt()  # the child shares the pipe, but not the stop request
    assert not ends_early(relay, 0.05)
    assert relay._sleeper._pipe
    assert not select.select([relay._sleeper._pipe.reader], [], [], 0)[0]


@pytest.mark.long
def test_closed_relay_has_no_pipe_and_can_be_stopped(harness: RelayHarness) -> None:
    relay = locked(harness)
    relay._sleep(Pause(0, 0))
    assert relay._sleeper._pipe
    reader = relay._sleeper._pipe.reader
    pipe = os.fstat(reader)
    relay.close()
    relay.stop()
    with suppress(OSError):  # another thread may have reused the descriptor
        assert not os.path.samestat(os.fstat(reader), pipe)


@pytest.mark.long
def test_commit_wakes_the_relay_and_rollback_does_not(harness: RelayHarness) -> None:
    heard, producer = listener(harness), harness.connect()
    with running(harness.relay()) as asleep:
        assert asleep.wait(30)
        harness.write(1, producer)
        producer.rollback()
        assert notifications(harness, heard) == 0
        ids = harness.write(2)
        eventually(lambda: harness.ids() == ids, 20)
        assert notifications(harness, heard) == 1


@pytest.mark.long
def test_stop_ends_the_sleep(harness: RelayHarness) -> None:
    with running(harness.relay()) as asleep:
        assert asleep.wait(30)
        assert harness.one(HOLDERS)
    assert not harness.one(HOLDERS)


@pytest.mark.long
def test_relay_keeps_the_lock_between_events(harness: RelayHarness) -> None:
    relay = locked(harness)
    for _ in range(3):
        harness.write()
        assert ends_early(relay, 5)
        assert relay.run_once().published == 1
        assert harness.one(HOLDERS)
    assert not ends_early(relay, 0.05), "a notification ends only one sleep"


@pytest.mark.long
@pytest.mark.parametrize(
    ("read_seconds", "seal_seconds", "keeps_lock"), [(0.001, 0.001, True), (0, 0.08, False), (0.08, 0, False)]
)
def test_relay_measures_the_read_and_the_seal(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, read_seconds: float, seal_seconds: float, keeps_lock: bool
) -> None:
    loop_clock.stop("outbox")
    monkeypatch.setattr("outbox.relay.sleep._GRACE_SECONDS", FOREVER)
    relay = locked(harness)
    pauses: list[Pause] = []

    def delay(owner: type, name: str, seconds: float) -> None:
        method = getattr(owner, name)

        def delayed(*arguments: Any) -> Any:
            loop_clock.advance(seconds)
            return method(*arguments)

        monkeypatch.setattr(owner, name, delayed)

    def stop_instead_of_sleeping(pause: Pause) -> None:
        pauses.append(pause)
        relay.stop()

    delay(WindowQueries, "poll", read_seconds)
    delay(BatchQueries, "seal", seal_seconds)
    monkeypatch.setattr(relay, "_sleep", stop_instead_of_sleeping)
    harness.write()
    relay.run()
    assert pauses == [Pause(0.002, pytest.approx(1, abs=0.01) if keeps_lock else None)]


@pytest.mark.long
def test_relay_with_asynchronous_commits_waits_for_flushes_while_it_holds_the_lock(harness: RelayHarness) -> None:
    harness.db.execute(f"ALTER DATABASE {harness.db.info.dbname} SET synchronous_commit = off")
    relay = locked(harness)
    assert session_state(relay)[2] == "local"
    relay._sleep(Pause(0))
    assert session_state(relay)[2] == "off"


@pytest.mark.long
def test_relay_that_only_polls_is_not_notified(harness: RelayHarness) -> None:
    harness.db.execute(f"ALTER DATABASE {harness.db.info.dbname} SET synchronous_commit = on")
    heard = listener(harness)
    relay = harness.relay()
    before = session_state(relay)
    drain(relay)
    relay._sleep(Pause(0, 0))
    assert all(held != original for held, original in zip(session_state(relay), before, strict=True))
    relay._sleep(Pause(0))
    harness.write()
    assert notifications(harness, heard) == 0
    assert session_state(relay) == before


@pytest.mark.long
def test_commit_just_before_the_lock_prevents_the_sleep(harness: RelayHarness) -> None:
    relay = harness.relay()
    drain(relay)
    harness.write()
    assert ends_early(relay, 5)
    assert relay.run_once() == Counts(sealed=1, published=1)


@pytest.mark.long
@pytest.mark.parametrize("thread", ["main", "seal"])
def test_notification_that_arrives_with_a_result_prevents_the_sleep(harness: RelayHarness, thread: str) -> None:
    relay = locked(harness)
    connection = relay._context.connect()
    harness.write()
    assert select.select([connection], [], [], 30)[0]
    if thread == "seal":
        relay._seal_thread.submit(connection.execute, "SELECT").result()
    else:
        connection.execute("SELECT")
    assert not getattr(connection, "_notifies_backlog", None)
    assert ends_early(relay, 5)
    assert relay.run_once().published == 1
    assert not ends_early(relay, 0.05)


@pytest.mark.long
def test_backlog_releases_the_lock_before_its_first_seal(harness: RelayHarness) -> None:
    holders: list[int | None] = []
    producer = harness.connect(autocommit=True)

    def observe(measurement: Measurement) -> None:
        if isinstance(measurement, Sealed):
            holders.extend(producer.execute(HOLDERS).fetchone() or [None])

    relay = locked(harness, batch_rows=10, observer=observe)
    harness.fill(25)
    drain(relay)
    assert holders == [None] * 3


@pytest.mark.long
def test_window_that_is_older_than_the_lock_does_not_allow_a_sleep(harness: RelayHarness) -> None:
    relay = locked(harness, batch_rows=10)
    harness.fill(15)
    relay._publisher.publish(relay._sealer.seal(1))  # as when the time slice ends
    harness.write()
    relay._sleep(Pause(0, 0))
    assert relay.run_once().sealed == 5
    assert ends_early(relay, 5)
    assert relay.run_once().sealed == 1


@pytest.mark.long
def test_relay_releases_the_lock_but_stays_connected_while_redis_is_unavailable(harness: RelayHarness) -> None:
    with Proxy(port_of(harness.redis_url)) as proxy:
        relay = harness.relay(redis_url=through(proxy, harness.redis_url))
        with running(relay) as asleep:
            assert asleep.wait(30)
            session = harness.one(HOLDERS)
            proxy.close()
            harness.write()
            eventually(lambda: not harness.one(HOLDERS), 20)
            assert harness.one("SELECT true FROM pg_stat_activity WHERE pid = %s", session)


@pytest.mark.long
def test_lock_outlasts_a_sleep_and_a_redis_timeout(harness: RelayHarness) -> None:
    relay = locked(harness, poll_max_seconds=60, redis_timeout_seconds=100)
    assert session_state(relay)[:2] == ("165s", "165s")


@pytest.mark.long
def test_lock_outlasts_the_longest_default_sleep(harness: RelayHarness) -> None:
    assert session_state(locked(harness, redis_timeout_seconds=100))[:2] == ("106s", "106s")


@pytest.mark.long
def test_transaction_opened_before_the_sleep_is_found_by_polling(harness: RelayHarness) -> None:
    producer, relay = harness.connect(), harness.relay()
    ids = harness.write(1, producer)
    with running(relay, 0.05) as asleep:
        eventually(lambda: relay._sleeper._connection)
        assert not harness.one(HOLDERS)
        assert not asleep.is_set()
        producer.commit()
        eventually(lambda: harness.ids() == ids)


@pytest.mark.long
def test_long_sleep_needs_the_lock(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    relay = harness.relay()
    drain(relay)
    before = session_state(relay)
    waits: list[float] = []
    monkeypatch.setattr(relay._context.stopping, "wait", waits.append)
    harness.write(1, harness.connect())
    relay._sleep(Pause(0, FOREVER))
    relay._sleep(Pause(0, FOREVER))
    assert waits == [0, 0]
    assert session_state(relay) == before


@pytest.mark.long
def test_lost_notification_is_covered_by_polling(harness: RelayHarness) -> None:
    harness.db.execute("ALTER TABLE public.outbox DISABLE TRIGGER outbox_wake")
    with running(harness.relay(), 0.05) as asleep:
        assert asleep.wait(30)
        ids = harness.write()
        eventually(lambda: harness.ids() == ids)


@pytest.mark.long
def test_connection_lost_during_the_sleep_fails_an_iteration(harness: RelayHarness) -> None:
    seen: list[Measurement] = []
    with running(harness.relay(observer=seen.append)) as asleep:
        assert asleep.wait(30)
        asleep.clear()
        harness.one("SELECT pg_terminate_backend(%s)", harness.one(HOLDERS))
        assert asleep.wait(30)
        assert any(isinstance(each, RoundFailed) for each in seen)
        ids = harness.write()
        eventually(lambda: harness.ids() == ids, 20)


@pytest.mark.long
@pytest.mark.parametrize("last_statement", ["SELECT", "BEGIN"])
def test_frozen_relay_loses_the_lock(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, last_statement: str
) -> None:
    monkeypatch.setattr("outbox.relay.sleep._lock_timeout_seconds", lambda _: 1)
    relay = harness.relay()
    drain(relay)
    relay._sleep(Pause(0, 0))
    assert relay._sleeper.has_lock
    relay._context.connect().execute(last_statement)
    ids: list[str] = []

    def write_until_unlocked() -> bool:
        ids.extend(harness.write())
        return not harness.one(HOLDERS)

    eventually(write_until_unlocked, 20)
    with running(relay, 0.05):
        eventually(lambda: harness.ids() == ids)


@pytest.mark.long
def test_relay_that_loses_its_session_while_it_waits_for_redis_continues(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox.relay.sleep._lock_timeout_seconds", lambda _: 1)
    relay = harness.relay()
    publish = relay._context.transport.publish
    watcher = harness.connect(autocommit=True)

    def publish_slowly(parts: Any) -> Any:
        eventually(lambda: not watcher.execute(HOLDERS).fetchone(), 20)
        return publish(parts)

    monkeypatch.setattr(relay._context.transport, "publish", publish_slowly)
    with running(relay, 0.05) as asleep:
        assert asleep.wait(30)
        ids = harness.write()
        eventually(lambda: harness.ids() == ids)
        eventually(lambda: harness.one(HOLDERS), 20)


@pytest.mark.long
def test_schemas_have_their_own_lock_and_channel(harness: RelayHarness) -> None:
    schemas.upgrade(harness.database_url, "outbox", schema="Other")
    heard = listener(harness)
    other = harness.relay(schema_name="Other", key_prefix=f"{harness.prefix}other:")
    with running(harness.relay()) as asleep, running(other) as other_asleep:
        assert asleep.wait(30)
        assert other_asleep.wait(30)
        harness.db.execute(INSERT.format('"Other"'))
        eventually(lambda: harness.redis.xlen(f"{harness.prefix}other:{{a}}"), 20)
        assert notifications(harness, heard) == 0


@pytest.mark.long
def test_standby_relay_releases_the_lock(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.relay.sleep._RECENT_SECONDS", 1e-9)
    monkeypatch.setattr("outbox.relay.sleep._GRACE_SECONDS", FOREVER)
    active = harness.relay()
    drain(active)
    standby = locked(harness, check_seconds=60, trim_seconds=60)
    harness.write()
    drain(active)
    holders = []

    def stop_instead_of_waiting(_seconds: float) -> None:
        holders.append(harness.one(HOLDERS))
        standby.stop()

    monkeypatch.setattr(standby._context.stopping, "wait", stop_instead_of_waiting)
    standby.run()
    assert standby._was_standing_by
    assert holders == [None]


@pytest.mark.long
def test_relay_behind_a_pooler_does_not_take_the_lock(
    harness: RelayHarness, own_bouncer: Callable[..., Bouncer], postgres_url: str
) -> None:
    relay = harness.relay(database_url=own_bouncer(postgres_url).through(harness.database_url))
    with running(relay, 0.05) as asleep:
        eventually(lambda: relay._sleeper._connection)
        ids = harness.write()
        eventually(lambda: harness.ids() == ids)
    assert not asleep.is_set()


@pytest.mark.long
def test_producers_can_prepare_transactions(
    own_postgres: Callable[..., PostgresServer], redis_url: str, prefix: str
) -> None:
    url = own_postgres(setup=install_outbox, settings={"max_prepared_transactions": "2"}).url
    with RelayHarness(url, redis_url, prefix) as harness, running(relay := harness.relay(), 0.05) as asleep:
        eventually(lambda: relay._sleeper._connection)
        harness.db.execute(f"BEGIN; {INSERT.format('public')}; PREPARE TRANSACTION 'one'")
        harness.db.execute("COMMIT PREPARED 'one'")
        eventually(lambda: harness.length("a") == 1)
        assert not asleep.is_set()


@pytest.mark.parametrize(
    "function", ["pg_try_advisory_xact_lock_shared(bigint)", "pg_notify", "set_config", "public.outbox_wake"]
)
def test_producer_needs_no_privilege_on_functions(harness: RelayHarness, function: str) -> None:
    role, producer = f"writer_{secrets.token_hex(4)}", harness.connect()
    harness.db.execute("SELECT pg_advisory_lock(hashtextextended('public', 14))")
    producer.execute(f"""
        CREATE ROLE {role}; GRANT USAGE ON SCHEMA public TO {role}; GRANT INSERT ON public.outbox TO {role};
        REVOKE EXECUTE ON FUNCTION {function} FROM PUBLIC; SET LOCAL ROLE {role}
    """)
    assert producer.execute(INSERT.format("public")).rowcount == 1
    producer.rollback()


@pytest.mark.long
def test_producers_stop_notifying_when_the_queue_fills(
    own_postgres: Callable[..., PostgresServer], redis_url: str
) -> None:
    url = own_postgres(setup=install_outbox).url
    with RelayHarness(url, redis_url) as harness:
        stuck = harness.connect(autocommit=True)
        stuck.execute("LISTEN filler")
        stuck.execute("BEGIN")  # a session in a transaction reads no notifications
        harness.db.execute("SELECT pg_notify('filler', i || repeat('x', 7900)) FROM generate_series(1, 1200) i")
        heard = listener(harness)
        harness.connect(autocommit=True).execute("SELECT pg_advisory_lock(hashtextextended('public', 14))")
        harness.write()
        assert notifications(harness, heard) == 0


@pytest.mark.long
def test_producers_do_not_notify_once_a_synchronous_standby_is_named(
    own_postgres: Callable[..., PostgresServer], redis_url: str, prefix: str
) -> None:
    url = own_postgres(setup=install_outbox, settings={"synchronous_commit": "local"}).url
    with RelayHarness(url, redis_url, prefix) as harness:
        heard = listener(harness)
        relay = locked(harness)
        harness.write()
        assert notifications(harness, heard) == 1

        name_absent_standby(harness, relay)
        assert relay.run_once().published == 1
        harness.write()
        relay._sleep(Pause(0, 0))
        harness.write()
        assert notifications(harness, heard) == 0


@pytest.mark.long
@pytest.mark.parametrize("is_notified", [False, True])
def test_relay_waits_for_a_synchronous_standby_only_without_the_lock(
    own_postgres: Callable[..., PostgresServer], redis_url: str, prefix: str, is_notified: bool
) -> None:
    url = own_postgres(setup=install_outbox, settings={"synchronous_commit": "on"}).url
    with RelayHarness(url, redis_url, prefix) as harness, ThreadPoolExecutor(1) as pool:
        harness.db.execute("SET synchronous_commit = local")
        relay = locked(harness)
        connection = relay._context.connect()
        name_absent_standby(harness, relay)
        try:
            pool.submit(connection.execute, "CREATE TABLE written_before_the_next_poll ()").result(20)
            harness.write()
            if is_notified:
                relay._sleep(Pause(0, 30))
            iteration = pool.submit(relay.run_once)
            eventually(lambda: harness.one("SELECT true FROM pg_stat_activity WHERE wait_event = 'SyncRep'"), 20)
            assert not harness.one(HOLDERS)
            assert not harness.ids()
        finally:
            harness.db.execute("ALTER SYSTEM RESET synchronous_standby_names")
            harness.db.execute("SELECT pg_reload_conf()")
        assert iteration.result(30).published == 1
