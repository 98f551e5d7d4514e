"""Relays on copies of the database. Physical copies are in test_restored.py and test_failover.py."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import psycopg
import pytest

from outbox import Job, doctor, record
from outbox.diagnostics import monitoring
from outbox.embedded import ValkeyServer
from outbox.errors import RelayRefused, StaleRelay
from outbox.operations.admin import new_epoch
from outbox.relay import Relay
from outbox.relay.recovery import succession
from outbox.telemetry import Measurement, RoundFailed
from outbox.transport.redis.acl import users
from tests.support.relay_harness import RelayHarness, drain
from tests.support.replays import run_replay
from tests.support.restore import records
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def _renew_in_every_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.relay.recovery.lease.RENEW_SECONDS", 0)
    monkeypatch.setattr("outbox.relay.recovery.lease._RESTING_RENEW_SECONDS", 0)
    monkeypatch.setattr(succession, "EXPIRY_SECONDS", 300)


@pytest.fixture
def copy(harness: RelayHarness) -> Iterator[RelayHarness]:
    """A copy of `harness`, taken while its relay was stopped after publishing two events."""
    harness.write(2)
    relay = harness.relay()
    drain(relay)
    relay.close()
    name, server = harness.db.info.dbname, harness.database_url.rpartition("/")[0]
    harness.db.close()
    with psycopg.connect(f"{server}/postgres", autocommit=True) as admin:
        admin.execute(f'CREATE DATABASE "{name}_copy" TEMPLATE "{name}"')
        harness.db = harness.connect(autocommit=True)
        with RelayHarness(f"{server}/{name}_copy", harness.redis_url, harness.prefix) as created:
            yield created
        admin.execute(f'DROP DATABASE "{name}_copy" WITH (FORCE)')


def contents(harness: RelayHarness) -> dict[bytes, bytes]:
    return {key: harness.redis.dump(key) for key in harness.redis.scan_iter(f"{harness.prefix}*")}


def lose_data(harness: RelayHarness) -> None:
    harness.redis.delete(*contents(harness))


def expire_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(succession, "EXPIRY_SECONDS", 0)
    monkeypatch.setattr(succession, "MAX_EXPIRY_SECONDS", 0)


def refuse(relay: Relay) -> None:
    with pytest.raises(RelayRefused):
        relay.run_once()


def conflict_after(seconds: int, harness: RelayHarness, copy: RelayHarness) -> None:
    copy.db.execute("UPDATE public.outbox_lease SET refused_at = refused_at - %s", (seconds * 1000,))
    for database, step in ((harness, drain), (copy, refuse)):
        with closing(database.relay()) as relay:
            step(relay)


@pytest.mark.core
def test_copy_writes_nothing_and_idle_production_continues(
    harness: RelayHarness, copy: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    production, seen = harness.relay(), list[Measurement]()
    copy.write(2)
    copy.write(topic="new")
    with copy.db.transaction():
        record(copy.db, Job(queue="mail", type="send", payload={}))
    staging = copy.relay(observer=seen.append)

    def is_reported() -> bool:
        production.run_once()
        before = contents(harness)
        refuse(staging)
        assert contents(harness) == before
        return bool(records(caplog, "relay_refused"))

    eventually(is_reported)
    assert set(seen) == {RoundFailed("RelayRefused")}
    assert copy.one("SELECT count(*) FROM public.outbox_batch") == 1
    harness.write(3)
    drain(production)
    assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_status_and_doctor_report_only_the_copy(harness: RelayHarness, copy: RelayHarness) -> None:
    for database, refused in ((harness, False), (copy, True)):
        assert bool(monitoring.status(database.settings()).stale) == refused
        assert ("stale-relay" in {found.code for found in doctor.examine(database.settings())}) == refused


@pytest.mark.long
def test_replay_from_a_copy_is_refused(harness: RelayHarness, copy: RelayHarness) -> None:
    with pytest.raises(RelayRefused):
        run_replay(copy)
    assert harness.length() == 2


@pytest.mark.long
def test_short_overlap_ends_when_the_old_relay_stops(
    harness: RelayHarness, copy: RelayHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = harness.relay(), copy.relay()
    copy.write(2)
    for _ in range(2):
        old.run_once()
        refuse(new)
    expire_immediately(monkeypatch)
    drain(new)
    assert copy.ids() == copy.outbox()
    assert len(records(caplog, "lease_acquired")) == 1
    refuse(old)


@pytest.mark.long
def test_long_conflict_outlasts_a_deployment_and_data_loss(
    harness: RelayHarness, copy: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy.write()
    refuse(copy.relay())
    for _ in range(12):  # the copy's relay restarts each time
        conflict_after(50, harness, copy)
    expire_immediately(monkeypatch)
    refuse(copy.relay())
    lose_data(harness)
    refuse(copy.relay())
    drain(harness.relay())
    assert harness.ids() == harness.outbox()


@pytest.mark.long
def test_rehearsals_do_not_add_up_to_a_permanent_refusal(
    harness: RelayHarness, copy: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy.write()
    refuse(copy.relay())
    for _ in range(3):
        for seconds in (86_400, 50, 50, 50, 50, 50):
            conflict_after(seconds, harness, copy)
    expire_immediately(monkeypatch)
    drain(copy.relay())
    assert copy.ids() == copy.outbox()


@pytest.mark.long
def test_refused_copy_does_not_win_the_race_after_data_loss(harness: RelayHarness, copy: RelayHarness) -> None:
    refuse(copy.relay())
    lose_data(harness)
    refuse(copy.relay())
    assert not contents(harness)


@pytest.mark.long
def test_refusal_does_not_apply_to_another_key_prefix(copy: RelayHarness) -> None:
    refuse(copy.relay())
    copy.db.execute("UPDATE public.outbox_lease SET permanent = true")
    copy.prefix += "staging:"
    drain(copy.relay())
    assert copy.ids() == copy.outbox()


@pytest.mark.long
def test_displaced_production_reports_it_until_new_epoch(
    harness: RelayHarness, copy: RelayHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    expire_immediately(monkeypatch)
    foreign, staging, production = copy.write(2), copy.relay(), harness.relay()
    drain(staging)
    harness.write(3)
    refuse(production)
    assert [(found.reason, found.permanent) for found in records(caplog, "relay_refused")] == [("displaced", True)]
    new_epoch(harness.settings())
    drain(production)
    refuse(staging)
    assert set(harness.ids()) == {*harness.outbox(), *foreign}
    assert [set(found.ids) for found in records(caplog, "events_lost")] == [set(foreign)]
    assert harness.one("SELECT refused_at, permanent FROM public.outbox_lease") == (None, False)


@pytest.mark.long
def test_database_in_an_older_epoch_does_not_take_an_expired_lease(
    harness: RelayHarness, copy: RelayHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    new_epoch(harness.settings())
    drain(harness.relay())
    expire_immediately(monkeypatch)
    with pytest.raises(StaleRelay):
        copy.relay().run_once()
    harness.write()
    assert drain(harness.relay()).published == 1


@pytest.mark.long
def test_relays_of_one_database_share_the_lease(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    relays = [harness.relay(), harness.relay()]
    for number in range(6):
        harness.write()
        drain(relays[number % 2])
        if number == 2:
            lose_data(harness)
    drain(harness.relay())
    assert harness.ids() == harness.outbox()
    assert not records(caplog, "lease_acquired")


@pytest.mark.long
def test_malformed_lease_is_replaced(harness: RelayHarness) -> None:
    relay = harness.relay()
    relay.run_once()
    (key,) = contents(harness)
    harness.redis.hset(key, mapping={"instance": b"\xff", "stamp": "soon"})
    harness.write()
    assert relay.run_once().published == 1
    assert harness.redis.hget(key, "stamp").isdigit()


@pytest.mark.long
def test_role_without_lease_privileges_publishes_with_one_warning(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    role = f"relay_{secrets.token_hex(4)}"
    harness.db.execute(
        f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role};"
        f"REVOKE ALL ON public.outbox_lease FROM {role}"
    )
    relay = harness.relay(database_url=f"{harness.database_url}?options=-crole%3D{role}")
    try:
        assert_publishes(harness, relay)
    finally:
        relay.close()
        harness.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
    assert len(records(caplog, "lease_denied")) == 1


@pytest.mark.long
@pytest.mark.parametrize("current", [True, False])
def test_redis_user_publishes_with_current_and_previous_rules(
    database_url: str, own_valkey: Callable[..., ValkeyServer], caplog: pytest.LogCaptureFixture, current: bool
) -> None:
    with RelayHarness(database_url, own_valkey().url) as harness:
        rules = [rule for rule in users([harness.topic])[0].split() if current or "lease" not in rule]
        harness.redis.execute_command(*rules, ">secret")
        address = harness.redis_url.partition("//")[2].rpartition("@")[2]
        assert_publishes(harness, harness.relay(redis_url=f"redis://outbox_relay:secret@{address}"))
    assert len(records(caplog, "lease_denied")) == (0 if current else 1)


def assert_publishes(harness: RelayHarness, relay: Any) -> None:
    for _ in range(2):
        harness.write()
        relay._loaded = False  # as after an error
        drain(relay)
    assert harness.ids() == harness.outbox()
