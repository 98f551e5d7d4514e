"""The outbox moves to another PostgreSQL cluster. Servers, dumps, subscriptions and the pooler are real."""

from __future__ import annotations

import secrets
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox import doctor
from outbox.cli import app
from outbox.diagnostics import monitoring
from outbox.embedded import PostgresServer
from outbox.errors import AlreadySealed, StaleRelay
from outbox.postgres import schema as schemas
from outbox.store import BEGINNING, Batch, Expiry, Group, Store, Window, moves
from pytest_outbox import missing, new_database, started
from tests.outbox.installations import install_outbox
from tests.support import cached_cli
from tests.support.bouncer import Bouncer
from tests.support.cached_postgres import CachedPostgres
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.restore import BINARIES, drained, every_version, once, records
from tests.support.standby import PRIMARY, base_backup, promote
from tests.support.waiting import eventually

SETTINGS = PRIMARY | {"wal_level": "logical", "wal_retrieve_retry_interval": "50ms", "fsync": "off"}
#: Difference between the two transaction counters; more than a restore consumes.
GAP = 1000

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("moves")]  # start the two servers only once


@pytest.fixture(autouse=True)
def _no_wait_for_the_old_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outbox.relay.recovery.succession.EXPIRY_SECONDS", 0)


@pytest.fixture(scope="module")
def binaries(request: pytest.FixtureRequest) -> Path:
    return BINARIES.get(getattr(request, "param", max(BINARIES, default=""))) or missing("no pg_basebackup here")


@pytest.fixture(scope="module")
def servers(binaries: Path) -> Iterator[list[PostgresServer]]:
    with ExitStack() as stack:
        kinds = CachedPostgres, PostgresServer  # the second runs initdb, so the system identifiers differ
        yield [stack.enter_context(started(kind, binaries=binaries, settings=SETTINGS)) for kind in kinds]


@pytest.fixture(scope="module")
def template(servers: list[PostgresServer]) -> Iterator[str]:
    """The name of a database on the first server that has the outbox's tables."""
    with new_database(servers[0].url) as url:
        schemas.upgrade(url, "outbox")
        yield url.rpartition("/")[2]


@pytest.fixture
def move(servers: list[PostgresServer], template: str, binaries: Path, redis_url: str, prefix: str) -> Iterator[Move]:
    with new_database(servers[0].url, template=template) as url, RelayHarness(url, redis_url, prefix) as old:
        with psycopg.connect(servers[1].url, autocommit=True) as target:
            target.execute(f'CREATE DATABASE "{old.db.info.dbname}"')
        with RelayHarness(on(servers[1], url), redis_url, prefix) as new:
            yield Move(old, new, binaries)


def on(server: PostgresServer, url: str) -> str:
    """Return the URL of the database of the same name on another server."""
    return url.replace(f":{port_of(url)}/", f":{port_of(server.url)}/")


def counter(harness: RelayHarness) -> int:
    return int(harness.one("SELECT pg_current_xact_id()::text"))


def advance(harness: RelayHarness, xid: int) -> None:
    harness.db.execute(f"DO $$ BEGIN WHILE pg_current_xact_id()::text::bigint < {xid} LOOP COMMIT; END LOOP; END $$")


def adoptions(harness: RelayHarness) -> int:
    return int(harness.one("SELECT count(*) FROM public.outbox_epoch WHERE adopted"))


def assert_published(harness: RelayHarness) -> None:
    """Assert that every event is in the stream, with first occurrences in order."""
    assert list(dict.fromkeys(harness.ids())) == harness.outbox()


def copy(old: RelayHarness, new: RelayHarness, binaries: Path, *options: str) -> None:
    dump = subprocess.check_output([binaries / "pg_dump", *options, old.database_url])
    subprocess.check_output([binaries / "psql", "-X", "-vON_ERROR_STOP=1", new.database_url], input=dump)


class Move:
    """An outbox, and an empty database in a cluster whose transaction counter is `GAP` behind."""

    def __init__(self, old: RelayHarness, new: RelayHarness, binaries: Path) -> None:
        self.old, self.new, self._binaries = old, new, binaries
        advance(new, counter(old) - GAP)
        advance(old, counter(new) + GAP)

    def publish(self) -> None:
        """Leave five published events and one unsealed event in the old database."""
        self.old.write(5)
        drain(self.old.relay(batch_rows=2))
        self.old.write()

    def restore(self, *options: str) -> None:
        copy(self.old, self.new, self._binaries, *options)

    def overtake(self) -> None:
        """Commit one event before and one after the new counter passes the old one."""
        self.new.write()
        advance(self.new, counter(self.old) + GAP)
        self.new.write()

    def complete(self) -> None:
        self.publish()
        self.restore()
        self.overtake()

    def subscribe(self, *, copy_data: bool) -> None:
        self.old.db.execute("CREATE PUBLICATION move FOR ALL TABLES WITH (publish_via_partition_root)")
        self.new.db.execute(
            f"CREATE SUBSCRIPTION move CONNECTION '{self.old.database_url}' PUBLICATION move "
            f"WITH (copy_data = {copy_data})"
        )
        eventually(lambda: self.new.one("SELECT bool_and(srsubstate IN ('r', 's')) FROM pg_subscription_rel"))

    def cut_over(self) -> None:
        eventually(lambda: self.new.outbox() == self.old.outbox())
        self.new.db.execute("DROP SUBSCRIPTION move")
        self.new.db.execute("SELECT setval(pg_get_serial_sequence('outbox', 'position'), max(position)) FROM outbox")


@pytest.mark.core
@pytest.mark.parametrize(
    ("new_counter", "connection"),
    [
        pytest.param(counter, connection, marks=() if row == column else pytest.mark.extended)
        for row, counter in enumerate(["behind", "overlapping", "ahead"])
        for column, connection in enumerate(["late", "reconnected", "pooled"])
    ],
)
def test_every_event_is_published_after_a_restore(
    move: Move, new_counter: str, connection: str, own_bouncer: Callable[..., Bouncer]
) -> None:
    old, new = move.old, move.new
    with Proxy(port_of(old.database_url)) as proxy:
        url = through(proxy, old.database_url)
        bouncer = own_bouncer(url) if connection == "pooled" else None
        relay = old.relay(database_url=bouncer.through(url) if bouncer else url, batch_rows=2, check_seconds=60)
        old.write(5)
        drain(relay)
        old.write()
        if new_counter == "ahead":
            advance(new, counter(old) + GAP)
        move.restore()
        new.write()
        if new_counter == "overlapping":
            move.overtake()

        proxy.redirect(port_of(new.database_url))
        if bouncer:
            eventually(lambda: not bouncer.show("SERVERS"))
            drain(relay)  # raises if the relay's connection was closed
        else:
            drained(new.relay() if connection == "late" else relay)

    assert_published(new)
    assert adoptions(new) == 1
    with pytest.raises(StaleRelay):
        old.relay().run_once()


@every_version
def test_logical_replication_applies_each_event_once(move: Move, database_url: str) -> None:
    with RelayHarness(database_url, move.old.redis_url, move.old.prefix) as consumer:
        move.publish()
        consumer.consume()
        move.restore("--schema-only")
        move.subscribe(copy_data=True)
        move.publish()
        move.cut_over()
        move.overtake()
        drain(move.new.relay())
        assert consumer.consume() == once(move.new.outbox())


@pytest.fixture
def clone(binaries: Path, own_postgres: Callable[..., PostgresServer], redis_url: str, prefix: str) -> Iterator[Move]:
    """A move to a promoted physical copy, which shares the system identifier and every row's xmin."""
    primary = own_postgres(setup=install_outbox, binaries=binaries, settings=SETTINGS)
    with RelayHarness(primary.url, redis_url, prefix) as old:
        old.write(3)
        drain(old.relay())
        standby = own_postgres(data_dir=base_backup(primary, binaries, "clone"), binaries=binaries, settings=SETTINGS)
        promote(standby)
        with RelayHarness(standby.url, redis_url, prefix) as new:
            yield Move(old, new, binaries)


def test_logical_replication_into_a_physical_copy_is_a_move(clone: Move) -> None:
    clone.subscribe(copy_data=False)
    clone.publish()
    clone.cut_over()
    clone.overtake()
    drain(clone.new.relay())
    assert_published(clone.new)


def test_failover_behind_a_live_connection_neither_loses_nor_republishes(clone: Move) -> None:
    relay = clone.old.relay(check_seconds=60)
    drain(relay)  # an idle poll advances the snapshot in memory only
    clone.overtake()
    relay._context._connection = clone.new.connect(autocommit=True)
    drain(relay)
    assert clone.new.ids() == clone.new.outbox()
    assert adoptions(clone.new) == 0


def test_outbox_without_batches_is_adopted(move: Move) -> None:
    move.old.write(3)
    move.restore()
    move.new.write()
    drain(move.new.relay())
    assert_published(move.new)


def test_copied_id_of_a_running_transaction_does_not_reorder_events(move: Move) -> None:
    move.complete()
    [(running,)] = move.new.connect().execute("SELECT pg_current_xact_id()::text").fetchall()
    move.new.db.execute("UPDATE public.outbox SET xid = %s::xid8 WHERE position = 6", (running,))
    move.new.write()
    drain(move.new.relay())
    assert_published(move.new)


def batches(harness: RelayHarness) -> list[tuple[int, str, list[str]]]:
    """Return the number, token and event IDs of each batch."""
    store = Store()
    return [
        (batch.seq, batch.token, [row[1] for row in store.windows.read_batch(harness.db, batch, TOPIC)])
        for batch, _ in store.batches.of_stream(harness.db, TOPIC, 0, 10_000)
    ]


@pytest.mark.parametrize("new_counter", ["behind", "ahead"])
@every_version
def test_batches_keep_their_events_through_two_moves(move: Move, new_counter: str) -> None:
    old, new, relay = move.old, move.new, move.old.relay(batch_rows=2)
    old.write(3)
    late = old.write(connection=(slow := old.connect()))
    unsealed = old.write(connection=(slower := old.connect()))
    old.write(3)
    drain(relay)
    slow.commit()
    old.write(2)
    drain(relay)
    slower.commit()
    old.db.execute("DELETE FROM public.outbox_stream WHERE seq = 1; DELETE FROM public.outbox_batch WHERE seq = 1")
    before, published = batches(old), old.ids()
    assert late[0] in before[2][2]  # the position ranges of the batches overlap
    if new_counter == "ahead":
        advance(new, counter(old) + GAP)
    move.restore()
    for moves_so_far in (1, 2):
        unsealed += new.write()
        drain(new.relay())
        assert (adoptions(new), new.ids()) == (moves_so_far, published + unsealed)
        assert batches(new)[: len(before)] == before
        new.db.execute("UPDATE public.outbox_batch SET seq = seq")


def test_new_cluster_with_fewer_transactions_than_batches(
    harness: RelayHarness, own_postgres: Callable[..., PostgresServer], binaries: Path
) -> None:
    """A producer's open transaction has an id among those that the batches would otherwise get."""
    with RelayHarness(own_postgres(binaries=binaries).url, harness.redis_url, harness.prefix) as new:
        harness.fill(number := counter(new) + 300)
        drain(harness.relay(batch_rows=1))
        copy(harness, new, binaries)
        new.write(connection=(producer := new.connect()))
        assert counter(new) < number
        drain(relay := new.relay())
        producer.commit()
        new.write()
        drain(relay)
        assert new.ids() == new.outbox()
        assert batches(new)[:number] == batches(harness)


@pytest.mark.parametrize("table", ["outbox_batch", "outbox_stream"])
def test_events_of_an_incompletely_copied_batch_are_sealed_again(move: Move, table: str) -> None:
    move.complete()
    move.new.db.execute("INSERT INTO public.outbox_group (stream, name, acked) VALUES (%s, 'ledger', 3)", (TOPIC,))
    move.new.db.execute(f"DELETE FROM public.{table} WHERE seq > 1")  # noqa: S608 - constant
    move.new.redis.delete(*move.new.redis.scan_iter(f"{move.new.prefix}*"))
    drain(move.new.relay())
    assert move.new.ids() == move.new.outbox()[2:]


def downgrade(harness: RelayHarness) -> None:
    harness.db.execute("""
        DROP TABLE public.outbox_lease, public.outbox_delayed, public.outbox_name CASCADE;
        DROP FUNCTION public.outbox_wake CASCADE;
        ALTER TABLE public.outbox_batch DROP COLUMN sealed_by;
        ALTER TABLE public.outbox_epoch DROP COLUMN adopted;
        ALTER TABLE public.outbox_group DROP COLUMN backfill_since, DROP COLUMN declared_at;
        UPDATE public.outbox_schema_version SET version_num = 'outbox_0006'
    """)


def test_dump_and_grants_of_revision_0006_are_sufficient(move: Move) -> None:
    move.publish()
    downgrade(move.old)
    move.restore()
    move.overtake()
    role = f"r{secrets.token_hex(4)}"
    move.new.db.execute(f"""
        CREATE ROLE {role};
        GRANT SELECT ON outbox_schema_version TO {role};
        GRANT SELECT, UPDATE ON outbox TO {role};
        GRANT SELECT, INSERT ON outbox_epoch TO {role};
        GRANT SELECT, INSERT, DELETE ON outbox_batch, outbox_stream TO {role};
        GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_group, outbox_pause TO {role}
    """)
    schemas.upgrade(move.new.database_url, "outbox")
    drain(move.new.relay(database_url=f"{move.new.database_url}?options=-crole%3D{role}"))
    assert_published(move.new)


def test_events_skipped_by_an_older_relay_are_recovered(move: Move) -> None:
    move.complete()
    move.new.db.execute("""
        INSERT INTO public.outbox_batch (seq, epoch, prev, snap, after, last, done, events)
        SELECT seq + 1, epoch, snap, pg_current_snapshot(), 5, 8, true, 2
        FROM public.outbox_batch ORDER BY seq DESC LIMIT 1
    """)
    move.new.db.execute("INSERT INTO public.outbox_stream SELECT %s, max(seq), 1, 2 FROM public.outbox_batch", (TOPIC,))
    drain(move.new.relay())
    assert sorted(move.new.ids()) == sorted(move.new.outbox())


@pytest.mark.parametrize("upgraded", [False, True])
@every_version
def test_vacuum_and_upgrade_are_not_moves(move: Move, upgraded: bool) -> None:
    move.publish()
    if upgraded:
        downgrade(move.old)
        schemas.upgrade(move.old.database_url, "outbox")
    for statement in ("VACUUM FREEZE {}", "VACUUM FULL {}", "CLUSTER {} USING outbox_batch_pkey"):
        move.old.db.execute(statement.format("public.outbox_batch"))
    drain(move.old.relay())
    assert move.old.ids() == move.old.outbox()


def test_status_and_doctor_report_the_move_until_adoption(move: Move) -> None:
    new = move.new
    move.complete()
    environment = {"DATABASE_URL": new.database_url, "REDIS_URL": new.redis_url, "OUTBOX_KEY_PREFIX": new.prefix}

    def report() -> tuple[int, bool, bool]:
        return (
            monitoring.status(new.settings()).unpublished,
            "was moved" in cached_cli.invoke(app, ["status"], env=environment).output,
            any("was moved" in finding.what for finding in doctor.examine(new.settings())),
        )

    assert report() == (8, True, True)
    drain(new.relay())
    assert report() == (0, False, False)


def blocked(harness: RelayHarness) -> list[int]:
    query = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    return [pid for (pid,) in harness.db.execute(query)]


def test_interrupted_adoption_is_rolled_back_and_repeated(move: Move) -> None:
    new = move.new
    move.complete()
    with ThreadPoolExecutor() as pool, psycopg.connect(new.database_url) as blocker:
        blocker.execute("LOCK public.outbox_epoch IN SHARE MODE")  # blocks the adoption's last write
        attempt = pool.submit(new.relay().run_once)
        (pid,) = eventually(lambda: blocked(new))
        new.write()  # producers are not blocked
        new.db.execute("SELECT pg_terminate_backend(%s)", (pid,))
        assert isinstance(attempt.exception(60), psycopg.OperationalError)
    assert moves.locate(new.db, "public").moved
    drain(new.relay())
    assert_published(new)


def test_two_relays_adopt_once(move: Move, caplog: pytest.LogCaptureFixture) -> None:
    new = move.new
    move.complete()
    with ThreadPoolExecutor() as pool, psycopg.connect(new.database_url) as blocker:
        blocker.execute("LOCK public.outbox_batch IN ACCESS SHARE MODE")
        attempts = [pool.submit(drain, new.relay()) for _ in range(2)]
        eventually(lambda: len(blocked(new)) == 2)
    assert [attempt.exception() for attempt in attempts] == [None, None]
    assert_published(new)
    moves.adopt(new.db, "public", None)  # a relay that detected the move earlier and gets the lock last
    assert adoptions(new) == len(records(caplog, "rebased")) == 1


@pytest.mark.parametrize("change", ["another server", "rewritten in place", "adopted by another relay"])
@every_version
def test_stale_state_cannot_read_seal_acknowledge_or_delete(move: Move, change: str) -> None:
    store, harness = Store(), move.old
    store.partitions.create(harness.db, rows=2, ahead=2)
    move.publish()
    store.statements.pin(moves.locate(harness.db, "public"))
    last = store.batches.newest(harness.db)
    assert last is not None
    if change == "another server":
        move.restore()
        move.overtake()
        harness = move.new
    else:
        harness.db.execute("UPDATE public.outbox_batch SET events = events")
    if change == "adopted by another relay":
        moves.adopt(harness.db, "public", None)
    events, following = harness.outbox(), Batch(last.seq + 1, "", 1, last.snap, last.snap, 5, 6, True, 1)
    calls: list[tuple[Any, ...]] = [
        (store.windows.advance, last.rest),
        (store.windows.poll, last.rest, 10, 1000),
        (store.windows.page, Window(BEGINNING, last.snap, 100, True), 10, 1000),
        (store.windows.read_batch, last, TOPIC),
        (store.batches.seal, following, []),
        (store.batches.newest,),
        (store.batches.heads,),
        (store.groups.all,),
        (store.batches.token, 100),
        (store.batches.of_stream, TOPIC, 100, 1),
        (store.groups.save, [Group(TOPIC, "ledger", last.seq)]),
        (store.retention.drop_partition, Expiry(last.rest, 0)),
        (store.retention.delete_from_default, Expiry(last.rest, 0), 100),
        (store.retention.delete_batches, last.seq, 0, 100),
    ]
    for method, *arguments in calls:
        with pytest.raises(AlreadySealed, match="has changed"), moves.fenced():
            method(harness.db, *arguments)
    assert harness.outbox() == events


def test_retention_keeps_expired_events_until_they_are_published(move: Move) -> None:
    old, new = move.old, move.new
    relay = old.relay(check_seconds=60, partition_rows=1000, trim_seconds=0.001)
    old.write()
    eventually(lambda: drain(relay) and relay._streams[TOPIC].settled)
    move.restore()
    new.fill(1500)
    new.db.execute("UPDATE public.outbox SET created_at = now() - interval '1 year'")
    move.overtake()
    events = new.outbox()
    relay._context._connection = new.connect(autocommit=True)

    def retention_has_run() -> bool:
        relay._maintenance.retention_timer.trigger()
        relay.run_once()
        return new.outbox() != events

    eventually(retention_has_run)
    assert set(new.ids()) == set(events)
