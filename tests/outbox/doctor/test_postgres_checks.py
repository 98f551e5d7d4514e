"""Checks of PostgreSQL and clock skew."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import quote

import psycopg
import pytest

from consumer.operations.doctor import examine as examine_consumer
from consumer.settings import ConsumerSettings
from outbox import doctor
from outbox.diagnostics.monitoring import status
from outbox.doctor import Finding, Limits, examine, postgres_checks
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.extension import consumer_extension
from outbox.postgres import schema
from outbox.postgres.roles import DELAYING, MAINTENANCE, PUBLISHING
from outbox.store import BEGINNING, DatabaseFacts, Expiry, Store, Window, database_facts
from outbox.transport import ServerFacts
from tests.support.outbox_findings import finding_for, redis_facts, single, with_code
from tests.support.relay_harness import RelayHarness, ledger


def with_setting(url: str, *settings: str) -> str:
    return f"{url}{'&' if '?' in url else '?'}options={quote(' '.join(f'-c {setting}' for setting in settings))}"


@pytest.mark.long
def test_missing_or_outdated_tables_are_errors(empty_database_url: str, harness: RelayHarness) -> None:
    missing = finding_for(harness, "schema-revision", database_url=empty_database_url)
    assert (missing.level, "outbox migrate" in missing.do) == ("error", True)
    harness.db.execute("UPDATE public.outbox_schema_version SET version_num = 'outbox_0001'")
    other = finding_for(harness, "schema-revision")
    assert other.level == "error"
    assert "outbox_0001" in other.what


@pytest.mark.long
def test_read_only_database_is_an_error(harness: RelayHarness) -> None:
    assert finding_for(harness, "database-writable").level == "ok"
    url = with_setting(harness.database_url, "default_transaction_read_only=on")
    assert finding_for(harness, "database-writable", database_url=url).level == "error"


@pytest.mark.long
def test_asynchronous_commit_is_a_warning(harness: RelayHarness) -> None:
    assert finding_for(harness, "database-synchronous-commit").level == "ok"
    url = with_setting(harness.database_url, "synchronous_commit=off")
    assert finding_for(harness, "database-synchronous-commit", database_url=url).level == "warning"


@pytest.mark.long
def test_reports_fsync_prepared_transactions_and_inactive_slots(
    own_postgres: Callable[..., PostgresServer], redis_url: str
) -> None:
    server = own_postgres(settings={"max_prepared_transactions": "2", "fsync": "off"})
    with RelayHarness(server.url, redis_url) as harness:
        findings = examine(harness.settings())
        assert single(findings, "database-fsync").level == "error"
        assert single(findings, "prepared-transaction").level == single(findings, "unused-slot").level == "ok"
        with psycopg.connect(server.url) as connection:
            connection.execute("SELECT pg_current_xact_id()")
            connection.execute("PREPARE TRANSACTION 'forgotten'")
        harness.db.execute("SELECT pg_create_physical_replication_slot('left_behind', true)")
        findings = examine(harness.settings())
        prepared, slot = single(findings, "prepared-transaction"), single(findings, "unused-slot")
        assert (prepared.level, slot.level) == ("warning", "warning")
        assert "'forgotten' of postgres" in prepared.what
        assert "'left_behind'" in slot.what


@pytest.mark.long
def test_reports_missing_privileges(harness: RelayHarness) -> None:
    role, database = f"r{harness.prefix[:-1]}", harness.db.info.dbname
    url = f"postgresql://{role}@{harness.db.info.host}:{harness.db.info.port}/{database}"

    def levels() -> dict[str, Finding]:
        findings = examine(harness.settings(database_url=url))
        return {finding.code: finding for finding in findings}

    harness.db.execute(f"CREATE ROLE {role} LOGIN")
    try:
        found = levels()["database-rights"]
        assert found.level == "error"
        wanted = [f"{right} on {table}" for table, some in PUBLISHING.items() for right in some.split(", ")]
        assert sorted(found.what.removeprefix("this role lacks ").split(", ")) == sorted(wanted)
        for table, privileges in PUBLISHING.items():
            harness.db.execute(f"GRANT {privileges} ON public.{table} TO {role}")
        found_all = levels()
        assert found_all["database-rights"].level == "ok"
        assert (found_all["upkeep-rights"].level, found_all["partition-rights"].level) == ("warning", "warning")
        assert found_all["delay-rights"].level == "warning"
        assert "database-unavailable" not in found_all, "a strict relay would wait for that"
        harness.write(1)
        relay = harness.relay(database_url=url)
        assert relay.run_once().published == 1, "these privileges suffice for publishing"
        relay.close()
        for table, privileges in (*MAINTENANCE.items(), *DELAYING.items()):
            harness.db.execute(f"GRANT {privileges} ON public.{table} TO {role}")
        with harness.connect(autocommit=True) as connection:
            connection.execute(f"SET ROLE {role}")
            everything = Window(BEGINNING, harness.one("SELECT pg_current_snapshot()::text"), 0, False)
            assert Store().retention.delete_from_default(connection, Expiry(everything, 0), 10) == 1, (
                "these privileges are enough"
            )
        for table in ("outbox", "outbox_default"):
            harness.db.execute(f"ALTER TABLE public.{table} OWNER TO {role}")
        harness.db.execute(f"GRANT CREATE ON SCHEMA public TO {role}")
        found_all = levels()
        assert (found_all["upkeep-rights"].level, found_all["partition-rights"].level) == ("ok", "ok")
        assert found_all["delay-rights"].level == "ok"
        harness.db.execute("REVOKE EXECUTE ON FUNCTION public.outbox_rules FROM public")
        assert levels()["partition-rights"].level == "warning"
        harness.db.execute("REVOKE USAGE ON SCHEMA public FROM public")
        harness.db.execute(f"REVOKE USAGE ON SCHEMA public FROM {role}")
        assert re.search("USAGE.*public", levels()["database-rights"].what)
    finally:
        harness.db.execute(f"REASSIGN OWNED BY {role} TO CURRENT_USER; DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.long
def test_unreadable_consumer_schema_is_skipped(harness: RelayHarness) -> None:
    """A permission error on the consumer schema is not an outage."""
    role, database = f"r{harness.prefix[:-1]}", harness.db.info.dbname
    url = f"postgresql://{role}@{harness.db.info.host}:{harness.db.info.port}/{database}"
    harness.db.execute("CREATE SCHEMA theirs")
    schema.upgrade(harness.database_url, "consumer", schema="theirs")
    harness.db.execute(f"CREATE ROLE {role} LOGIN")
    try:
        for table, privileges in PUBLISHING.items():
            harness.db.execute(f"GRANT {privileges} ON public.{table} TO {role}")
        settings = harness.settings(database_url=url)
        for grant in ("SELECT", f"GRANT USAGE ON SCHEMA theirs TO {role}"):
            harness.db.execute(grant)
            found = examine(settings, None, "theirs")
            assert not with_code(found, "database-unavailable")
            assert single(found, "retention").level == "ok"
            assert status(settings, "theirs").batch == 0
            with harness.connect() as connection:
                connection.execute(f"SET ROLE {role}")
                assert consumer_extension().count_dead_letters(connection, "theirs") is None
                assert consumer_extension().subscriptions(connection, "theirs") is None
    finally:
        harness.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.long
def test_reports_the_oldest_snapshot_and_its_session(harness: RelayHarness) -> None:
    def oldest(seconds: float) -> Finding:
        return single(examine(harness.settings(), Limits(transaction_seconds=seconds)), "oldest-snapshot")

    assert (oldest(0).level, "pid" in oldest(0).what) == ("ok", False)
    holder = harness.connect(application_name="report of the year")
    holder.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    holder.execute("SELECT 1")
    late = harness.connect(application_name="late")
    late.execute("SELECT pg_current_xact_id()")
    found = oldest(0)
    assert found.level == "warning"
    assert f"held by pid {holder.info.backend_pid} (report of the year, {holder.info.user}, idle)" in found.what
    assert str(holder.info.backend_pid) in found.do
    assert oldest(3600).level == "ok"
    assert "report of the year" in oldest(3600).what
    holder.rollback()
    assert f"pid {late.info.backend_pid} (late" in oldest(0).what
    late.rollback()
    done = harness.start("outbox", "doctor", "--transaction-seconds", "0")
    assert done.wait(60) in (0, 1)


@pytest.mark.long
def test_reports_sessions_idle_in_transaction(harness: RelayHarness) -> None:
    def idle(seconds: float) -> list[Finding]:
        return with_code(examine(harness.settings(), Limits(idle_seconds=seconds)), "idle-in-transaction")

    assert [found.level for found in idle(0)] == ["ok"]
    sleeper = harness.connect(application_name="sleeper")
    sleeper.execute("SELECT 1")  # no snapshot is left, but a lock may be
    (found,) = idle(0)
    assert found.level == "warning"
    assert f"pid {sleeper.info.backend_pid} (sleeper" in found.what
    assert [found.level for found in idle(60)] == ["ok"]
    sleeper.rollback()


def database_facts_of(harness: RelayHarness) -> DatabaseFacts:
    with closing(doctor.connect(harness.settings(), "test")) as connection:
        return database_facts(connection)


def test_detects_a_pooler(harness: RelayHarness) -> None:
    assert not database_facts_of(harness).pooled
    pooled = SimpleNamespace(
        execute=harness.db.execute,
        info=SimpleNamespace(backend_pid=harness.db.info.backend_pid + 1),
        transaction=harness.db.transaction,
    )
    facts = database_facts(pooled)  # type: ignore[arg-type]  # as through a pooler, which has ids of its own
    assert facts.pooled
    assert "through a pooler" in single(list(postgres_checks.database(facts)), "database-pooler").what


@pytest.mark.parametrize(("version", "level"), [(130009, "error"), (140001, "ok"), (180001, "ok"), (190000, "warning")])
def test_reports_unsupported_postgresql_versions(harness: RelayHarness, version: int, level: str) -> None:
    facts = replace(database_facts_of(harness), version=version)
    assert single(list(postgres_checks.database(facts)), "database-version").level == level


def test_reports_clock_skew(harness: RelayHarness, own_valkey: Callable[..., ValkeyServer]) -> None:
    database, server = database_facts_of(harness), redis_facts(own_valkey())
    assert abs(database.ahead_seconds) < 2
    assert server.ahead_seconds is not None
    assert abs(server.ahead_seconds) < 2
    assert [found.level for found in doctor.clocks(database, [replace(server, ahead_seconds=None)], Limits())] == ["ok"]

    def apart(database: DatabaseFacts | None, server: ServerFacts | None) -> list[Finding]:
        return list(doctor.clocks(database, [server] if server else [], Limits()))

    assert [found.level for found in apart(database, server)] == ["ok"]
    (found,) = apart(replace(database, ahead_seconds=-400), server)
    assert found.level == "warning"
    assert "ahead of PostgreSQL" in found.what
    (found,) = apart(None, replace(server, ahead_seconds=7))
    assert "Redis is 7 s ahead" in found.what
    assert apart(None, None) == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"neon.timeline_id": "b" * 32, "synchronous_standby_names": "walproposer"}, ["ok", "warning"]),
        ({"neon.timeline_id": "b" * 32}, ["error", "error"]),
        ({"synchronous_standby_names": "walproposer"}, ["error", "error"]),
    ],
)
def test_fsync_may_be_off_only_if_commits_wait_for_neon_storage(
    own_postgres: Callable[..., PostgresServer], settings: dict[str, str], expected: list[str]
) -> None:
    with psycopg.connect(own_postgres(settings=settings).url, autocommit=True) as connection:
        for mode, level in zip(("on", "local"), expected, strict=True):
            connection.execute(f"SET synchronous_commit = {mode}")
            assert single(list(postgres_checks.database(database_facts(connection))), "database-fsync").level == level


@pytest.mark.long
@pytest.mark.parametrize(
    ("side", "needed", "optional"),
    [
        ("outbox", "outbox_schema_version", "outbox_default"),
        ("consumer", "failure_history", "processed_messages_default"),
    ],
)
def test_reports_row_security_that_applies_to_the_role(
    harness: RelayHarness, side: str, needed: str, optional: str
) -> None:
    role = f"r{harness.prefix[:-1]}"
    settings = {"database_url": with_setting(harness.database_url, f"role={role}")}

    def after(statement: str) -> Finding:
        harness.db.execute(statement)
        if side == "outbox":
            return finding_for(harness, "database-rights", **settings)
        given = ConsumerSettings(redis_url=harness.redis_url, key_prefix=harness.prefix, **settings)
        return single(examine_consumer(ledger, given), "database-rights")

    harness.db.execute(f"CREATE ROLE {role}")
    try:
        assert after(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}").level == "ok"
        assert after(f"ALTER TABLE {optional} ENABLE ROW LEVEL SECURITY").level == "warning"
        found = after(f"ALTER TABLE {needed} ENABLE ROW LEVEL SECURITY")
        assert (doctor.dangerous(found), needed in found.what, optional in found.what) == (True, True, True)
        assert after(f"CREATE POLICY other ON {needed} TO pg_monitor USING (true)").level == "error"
        assert after(f"CREATE POLICY adds ON {needed} FOR INSERT WITH CHECK (true)").level == "error"
        assert after(f"CREATE POLICY few ON {needed} USING (random() < 0.5)").level == "error"
        assert after(f"CREATE POLICY reads ON {needed} USING (true) WITH CHECK (false)").level == "error"
        found = after(f"CREATE POLICY everyone ON {needed} USING (true)")
        assert (found.level, doctor.dangerous(found), needed in found.what) == ("warning", False, False)
        assert after(f"CREATE POLICY narrow ON {needed} AS RESTRICTIVE USING (false)").level == "error"
        assert after(f"ALTER ROLE {role} BYPASSRLS").level == "ok"
    finally:
        harness.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.parametrize(
    ("message", "is_about_tls"),
    [
        ("SSL error: certificate verify failed", True),
        ('server certificate for "a" does not match host name "b"', True),
        ('root certificate file "root.crt" does not exist', True),
        ('password authentication failed for user "shop"', False),
    ],
)
def test_rejected_certificate_gets_advice_about_tls(message: str, is_about_tls: bool) -> None:
    def connect() -> None:
        raise psycopg.OperationalError(message)

    examination = doctor.Examination()
    examination.attempt(connect)
    assert ("sslrootcert" in single(examination.findings, "database-unavailable").do) == is_about_tls
