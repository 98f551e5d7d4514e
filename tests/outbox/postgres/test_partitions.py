"""Maintenance tolerates and logs manual partition changes, and never drops unmanaged partitions."""

from __future__ import annotations

import logging
import secrets
import uuid
from collections.abc import Callable, Iterator
from datetime import timedelta
from urllib.parse import urlsplit

import psycopg
import pytest

from consumer.ledger import Ledger
from consumer.operations import doctor as consumer_doctor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.maintenance import INTERVAL_SECONDS
from outbox import doctor
from outbox.embedded import PostgresServer
from outbox.postgres.partitioned_table import Partition, PartitionedTable
from outbox.postgres.partitions import Partitions
from outbox.store import Store
from tests.outbox.installations import install_outbox
from tests.outbox.postgres.partitions import age, relay
from tests.support import loop_clock
from tests.support.catalog import existing_partitions
from tests.support.clocks import age_redis
from tests.support.relay_harness import TABLES, TOPIC, RelayHarness, drain, ledger
from tests.support.waiting import eventually

DAY = 86_400_000


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        made.db.execute(TABLES)
        yield made


@pytest.fixture(autouse=True)
def logged(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    with caplog.at_level(logging.INFO):
        yield


def names(harness: RelayHarness, table: str = "outbox") -> list[str]:
    return existing_partitions(harness.db, "public", table)


def logged_actions(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the logged partition actions, except successful creation."""
    actions = [getattr(record, "action", "") for record in caplog.records]
    return [action for action in actions if "partition" in action and action != "partitions_made"]


def consume(harness: RelayHarness, rounds: int = 2) -> None:
    """Run a worker that maintains the ledger on every iteration."""
    given = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    worker = Worker(ledger, ConsumerSettings(**given, block_seconds=0.01))  # type: ignore[arg-type]
    for _ in range(rounds):
        loop_clock.advance(INTERVAL_SECONDS)
        worker.run_once()
    worker.close()


@pytest.mark.long
def test_detached_partition_is_logged_once_and_relay_continues(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.write(1)
    relay(harness)
    harness.db.execute("ALTER TABLE public.outbox DETACH PARTITION public.outbox_3000_4000")
    harness.fill(1500)
    caplog.clear()
    relay(harness, rounds=4)
    assert logged_actions(caplog) == ["partition_detached"]
    assert names(harness) == [
        "outbox_0_1000", "outbox_1000_2000", "outbox_2000_3000", "outbox_4000_5000", "outbox_default"
    ]  # fmt: skip
    harness.fill(2000)
    relay(harness)
    assert harness.length() == 3501
    assert harness.one("SELECT count(*) FROM ONLY public.outbox_default") == 502, "rows in the detached range"


@pytest.mark.long
def test_unmanaged_partitions_are_used_without_overlap(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    """Covers other names, a different width, a distant range, another schema and an unbounded range."""
    harness.db.execute("""
        CREATE SCHEMA attic;
        CREATE TABLE public.outbox_archive PARTITION OF public.outbox FOR VALUES FROM (900000000) TO (900001000);
        CREATE TABLE public.outbox_by_hand PARTITION OF public.outbox FOR VALUES FROM (1500) TO (1700);
        CREATE TABLE public.outbox_10_20 PARTITION OF public.outbox FOR VALUES FROM (2000) TO (2010);
        CREATE TABLE attic.old PARTITION OF public.outbox FOR VALUES FROM (MINVALUE) TO (0);
    """)
    assert Store().partitions.create(harness.db, 1000, 3) == 4
    harness.db.execute("ALTER TABLE public.outbox_0_1000 SET SCHEMA attic")
    made = [
        "old", "outbox_0_1000", "outbox_default", "outbox_1000_1500", "outbox_by_hand", "outbox_1700_2000",
        "outbox_10_20", "outbox_2010_3010", "outbox_archive",
    ]  # fmt: skip
    assert sorted(names(harness)) == sorted(made)
    harness.fill(2500)
    relay(harness)
    assert harness.length() == 2500
    (found,) = [f for f in doctor.examine(harness.settings()) if f.code == "foreign-partitions"]
    assert "attic.outbox_0_1000" in found.what
    assert "attic.old" in found.what
    assert logged_actions(caplog) == []
    age(harness)
    relay(harness)
    dropped = {"outbox_1000_1500", "outbox_1700_2000"}
    assert set(made) - set(names(harness)) == dropped, "only managed partitions may be dropped"


@pytest.mark.long
def test_missing_default_partition_is_logged_and_creation_continues(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.write(3)
    harness.db.execute("ALTER TABLE public.outbox DETACH PARTITION public.outbox_default")
    with pytest.raises(psycopg.errors.CheckViolation):
        harness.write()
    relay(harness)
    (record,) = [r for r in caplog.records if getattr(r, "action", "") == "default_partition_missing"]
    assert record.levelno == logging.ERROR
    assert "ALTER TABLE public.outbox ATTACH PARTITION public.outbox_default DEFAULT" in record.getMessage()
    (found,) = [f for f in doctor.examine(harness.settings()) if f.code == "default-partition-missing"]
    assert found.level == "error"
    harness.fill(1500)
    relay(harness)
    age(harness)
    harness.db.execute("UPDATE public.outbox_default SET created_at = '2020-01-01'")
    relay(harness)
    assert harness.length() == 1500
    assert harness.one("SELECT count(*) FROM public.outbox_default") == 3, "detached rows must not be deleted"


@pytest.mark.long
def test_renamed_default_partition_is_used(harness: RelayHarness) -> None:
    harness.db.execute("ALTER TABLE public.outbox_default RENAME TO rest")
    harness.write(3)
    assert Store().partitions.create(harness.db, 1000, 1) == 2
    assert harness.one("SELECT count(*) FROM public.outbox_0_1000") == 3
    harness.fill(3000)
    relay(harness, partition_rows=10**9)
    age(harness)
    relay(harness, partition_rows=10**9)
    assert harness.one("SELECT count(*) FROM public.rest") == 0


@pytest.mark.long
def test_failed_partition_creation_does_not_stop_processing(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    harness.db.execute("""
        CREATE FUNCTION public.refuse() RETURNS event_trigger LANGUAGE plpgsql AS
            $$ BEGIN RAISE EXCEPTION 'not in this house'; END $$;
        CREATE EVENT TRIGGER house_rule ON ddl_command_start WHEN TAG IN ('CREATE TABLE')
                EXECUTE FUNCTION public.refuse()
    """)
    harness.write(3)
    relay(harness, rounds=3)
    consume(harness, rounds=3)
    assert logged_actions(caplog) == ["partition_refused"] * 2, "one from the relay, one from the consumer"
    assert all("not in this house" in r.getMessage() for r in caplog.records if "partition_" in str(vars(r)["action"]))
    assert len(harness.effects()) == 3
    store = Store()
    assert [store.partitions.create(harness.db, 1000, 1) for _ in range(2)] == [0, 0]
    harness.db.execute("DROP EVENT TRIGGER house_rule")
    assert store.partitions.create(harness.db, 1000, 1) == 0, "there must be no immediate retry"
    assert Store().partitions.create(harness.db, 1000, 1) == 2


@pytest.mark.long
def test_attach_timeouts_back_off(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulates a large default partition, whose scan blocks writers."""
    harness.db.execute("""
        CREATE FUNCTION public.slowly() RETURNS trigger LANGUAGE plpgsql
                AS $$ BEGIN PERFORM pg_sleep(3600); RETURN NULL; END $$;
        CREATE TRIGGER large BEFORE DELETE ON public.outbox_default FOR EACH STATEMENT EXECUTE FUNCTION public.slowly()
    """)
    monkeypatch.setattr("outbox.postgres.partitioned_table._STATEMENT_TIMEOUT_SECONDS", 0.3)
    loop_clock.stop()
    store, attempts, add = Store(), list[object](), PartitionedTable.add
    monkeypatch.setattr(PartitionedTable, "add", lambda *arguments: attempts.append(arguments) or add(*arguments))
    for _ in range(3):
        assert store.partitions.create(harness.db, 1000, 3) == 0
    assert len(attempts) == 1
    pauses = []
    for _ in range(2):
        store.partitions._partitions._due = 0.0
        store.partitions.create(harness.db, 1000, 3)
        pauses.append(store.partitions._partitions._due - loop_clock.now())
    assert pauses == [10, 20]
    assert logged_actions(caplog) == ["partition_too_slow"]


@pytest.mark.long
def test_partition_with_dependents_does_not_block_retention(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    Store().partitions.create(harness.db, 1000, 3)
    harness.db.execute("CREATE VIEW public.report AS SELECT count(*) FROM public.outbox_0_1000")
    harness.fill(3500)
    relay(harness)
    age(harness)
    relay(harness)
    assert logged_actions(caplog) == ["partition_kept"]
    assert [name for name in names(harness) if name < "outbox_3"] == ["outbox_0_1000"]


@pytest.mark.long
def test_detached_events_do_not_block_republishing(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    """Redis loses unacknowledged events whose partition is detached. The remaining events are published."""
    Store().partitions.create(harness.db, 1000, 3)
    harness.transport().open(ledger.name, [TOPIC])
    harness.fill(1500)
    relay(harness, batch_rows=200)
    harness.db.execute("ALTER TABLE public.outbox DETACH PARTITION public.outbox_0_1000")
    harness.redis.delete(harness.key())
    relay(harness, batch_rows=200)
    assert harness.length() == 501, "the events still in the outbox"
    assert {getattr(r, "action", "") for r in caplog.records} >= {"rows_missing"}
    caplog.clear()
    harness.fill(10)
    relay(harness)
    assert harness.length() == 511
    assert "rows_missing" not in {getattr(r, "action", "") for r in caplog.records}, "nothing may be republished"


@pytest.mark.long
def test_ledger_tolerates_unmanaged_partitions(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    """The newest partition is detached. Two are attached: one with another name, one with sub-millisecond bounds."""
    harness.write(3)
    relay(harness)
    consume(harness)
    made = [name for name in names(harness, "processed_messages") if not name.endswith("_default")]
    newest = max(made)
    harness.db.execute(f"ALTER TABLE public.processed_messages DETACH PARTITION public.{newest}")  # type: ignore[arg-type]
    end = int(newest.rsplit("_", 1)[1])
    low, high = uuid.UUID(int=((end + DAY) << 80) + 1), uuid.UUID(int=((end + 2 * DAY) << 80) + 1)
    harness.db.execute(
        "CREATE TABLE public.processed_mine PARTITION OF public.processed_messages "  # type: ignore[arg-type]
        f"FOR VALUES FROM ('{low}') TO ('{high}')"
    )
    caplog.clear()
    harness.write(3)
    relay(harness)
    consume(harness, rounds=3)
    assert logged_actions(caplog) == ["partition_detached"]
    assert len(harness.effects()) == 6
    assert Ledger("ledger").partitions.create(harness.db, 7, 8) > 2, "the remaining partitions are created"
    names_now = names(harness, "processed_messages")
    assert f"processed_messages_{end}_{end + DAY}" in names_now, "creation stops at the overlapping partition"
    assert f"processed_messages_{end + 2 * DAY + 1}_{end + 9 * DAY + 1}" in names_now
    later = Store().events.now(harness.db) + timedelta(days=10_000)
    while name := Ledger("ledger").partitions.drop_expired(harness.db, later):
        assert name in names_now
    assert names(harness, "processed_messages") == ["processed_messages_default", "processed_mine"]
    assert harness.one("SELECT to_regclass(%s) IS NOT NULL", f"public.{newest}"), "detached partitions are unchanged"


@pytest.mark.long
def test_a_ledger_without_a_default_partition(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    harness.db.execute("ALTER TABLE public.processed_messages DETACH PARTITION public.processed_messages_default")
    harness.write(3)
    relay(harness)
    consume(harness)
    assert logged_actions(caplog) == ["default_partition_missing"]
    assert len(harness.effects()) == 3, "current ids have their own partition"
    settings = ConsumerSettings(
        database_url=harness.database_url, redis_url=harness.redis_url, key_prefix=harness.prefix
    )
    (found,) = [f for f in consumer_doctor.examine(ledger, settings) if f.code == "default-partition-missing"]
    assert "processed_messages_default" in found.do
    harness.write(1, id=uuid.uuid4())
    relay(harness)
    consume(harness)
    assert len(harness.effects()) == 3, "events without a partition must wait"
    harness.db.execute(
        "ALTER TABLE public.processed_messages ATTACH PARTITION public.processed_messages_default DEFAULT"
    )
    age_redis(harness.redis, 3600)
    worker = Worker(ledger, settings.model_copy(update={"block_seconds": 0.01}))
    eventually(lambda: worker.run_once() and len(harness.effects()) == 4)
    worker.close()


@pytest.mark.long
def test_partition_of_another_owner_is_skipped(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    role = f"relay_{secrets.token_hex(4)}"
    harness.db.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{role}'")  # type: ignore[arg-type]
    try:
        harness.db.execute("CREATE TABLE public.outbox_0_1000 PARTITION OF public.outbox FOR VALUES FROM (0) TO (1000)")
        for table in ("", "_default", "_batch", "_stream", "_epoch", "_group", "_pause", "_name", "_schema_version"):
            harness.db.execute(f"ALTER TABLE public.outbox{table} OWNER TO {role}")  # type: ignore[arg-type]
        harness.db.execute(f"GRANT ALL ON SCHEMA public TO {role}; GRANT SELECT ON public.outbox_0_1000 TO {role}")  # type: ignore[arg-type]
        parts = urlsplit(harness.database_url)
        url = parts._replace(netloc=f"{role}:{role}@{parts.hostname}:{parts.port}").geturl()
        harness.write(1)
        relay(harness, database_url=url)
        harness.fill(2500)
        relay(harness, database_url=url)
        age(harness)
        relay(harness, database_url=url)
        assert names(harness)[:3] == ["outbox_0_1000", "outbox_2000_3000", "outbox_3000_4000"]
        assert "retention_denied" not in {getattr(record, "action", "") for record in caplog.records}
        assert harness.one("SELECT count(*) FROM public.outbox_batch") == 1
    finally:
        harness.db.execute(f"DROP OWNED BY {role} CASCADE; DROP ROLE {role}")  # type: ignore[arg-type]


def test_concurrently_detached_partition_is_not_dropped(harness: RelayHarness) -> None:
    Store().partitions.create(harness.db, 1000, 1)
    asked: list[Partition] = []

    def is_old(found: Partition) -> bool:
        asked.append(found)
        if len(asked) == 1:
            harness.db.execute("ALTER TABLE public.outbox DETACH PARTITION public.outbox_0_1000")
        return True

    mover = harness.connect(autocommit=True)
    assert Partitions("public", "outbox", "position").drop_oldest(mover, is_old) is None
    assert harness.one("SELECT to_regclass('public.outbox_0_1000') IS NOT NULL")


@pytest.mark.long
def test_partition_in_another_tablespace_is_managed(
    own_postgres: Callable[..., PostgresServer], redis_url: str, prefix: str
) -> None:
    database = own_postgres(setup=install_outbox)
    with RelayHarness(database.url, redis_url, prefix) as harness:
        Store().partitions.create(harness.db, 1000, 2)
        harness.db.execute("SET allow_in_place_tablespaces = on")
        harness.db.execute("CREATE TABLESPACE elsewhere LOCATION ''")
        harness.db.execute("ALTER TABLE public.outbox_0_1000 SET TABLESPACE elsewhere")
        harness.fill(1500)
        relay(harness)
        age(harness)
        relay(harness)
        assert harness.length() == 1500
        assert "outbox_0_1000" not in names(harness), "the partition is still managed"


@pytest.mark.long
def test_maintenance_is_skipped_while_another_process_holds_the_lock(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    """Another process holds the advisory lock."""
    store, partitions = Store(), Partitions("public", "outbox", "position")
    assert store.partitions.create(harness.db, 1000, 3) == 4
    with harness.connect() as other:
        assert partitions._table._try_lock(other, "make")
        assert partitions._table._try_lock(other, "drop")
        assert store.partitions.create(harness.db, 1000, 5) == 0
        assert partitions.drop_oldest(harness.db, lambda found: True) is None
        other.rollback()
    assert store.partitions.create(harness.db, 1000, 5) == 2
    assert partitions.drop_oldest(harness.db, lambda found: True) == "outbox_0_1000"
    assert logged_actions(caplog) == []


@pytest.mark.long
@pytest.mark.parametrize("at", ["_owner", "present"], ids=["making one", "dropping one"])
def test_writers_do_not_wait_for_a_process_that_freezes(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, at: str
) -> None:
    """PostgreSQL terminates the session that blocks writers. The process retries when it resumes."""
    harness.db.execute("SET statement_timeout = '20s'")
    partitions, frozen, written = Partitions("public", "outbox", "position"), [], []

    def freeze(self: PartitionedTable, connection: psycopg.Connection[object]) -> object:
        held = "SELECT FROM pg_locks WHERE pid = %s AND mode = 'AccessExclusiveLock'"
        if not frozen and harness.db.execute(held, (connection.info.backend_pid,)).rowcount:
            frozen.append(True)
            written.extend(harness.write())
        return original(self, connection)

    original = getattr(PartitionedTable, at)
    if at == "present":
        partitions.create(harness.db, 0, 1000, 1000, 0)

    def maintain() -> object:
        with psycopg.connect(harness.database_url, autocommit=True) as connection:
            if at == "_owner":
                return partitions.create(connection, 0, 1000, 1000, 0)
            return partitions.drop_oldest(connection, bool)

    with monkeypatch.context() as patch:
        patch.setattr(PartitionedTable, at, freeze)
        patch.setattr("outbox.postgres.partitioned_table._IDLE_TIMEOUT_SECONDS", 0.3)
        while not frozen:  # on a busy machine, the session may be terminated before it takes the lock
            with pytest.raises(psycopg.OperationalError):
                maintain()
    assert written
    drain(harness.relay())
    assert harness.ids() == harness.outbox()
