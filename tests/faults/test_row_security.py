"""A process whose role may not see every row stops without advancing, and resumes when that is corrected."""

from collections import Counter
from contextlib import closing, suppress
from datetime import timedelta

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.orm import Session

from consumer import Consumer, Order
from consumer.ledger import statements as ledger_statements
from consumer.ledger.pauses import list_pauses
from consumer.ledger.retention import LedgerPartitions, RowCleanup
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Envelope
from outbox.errors import DatabaseUnavailable
from outbox.operations.replay import Selection, replay
from outbox.store import Store
from outbox.store import statements as outbox_statements
from outbox.store.windows import INITIAL_WINDOW
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain, note
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

HIDDEN = "row-level security can hide rows of table"


def with_role(url, role):
    separator = "&" if "?" in url else "?"
    return f"{url}{separator}options=-c%20role%3D{role}"


class Site(RelayHarness):
    """`url` has a role with all privileges on the tables, which it does not own."""

    def create_role(self):
        self.make_tables()
        self.engines = []
        self.role = f"r{self.prefix[:-1]}"
        self.url = with_role(self.database_url, self.role)
        self.db.execute(f"CREATE ROLE {self.role}")
        self.db.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {self.role}")
        self.db.execute(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {self.role}")

    def secure(self, *tables, policy=""):
        for table in tables:
            self.db.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY")
            if policy:
                self.db.execute(f"CREATE POLICY given ON {table} {policy}")

    def open(self, table):
        self.db.execute(f"ALTER TABLE {table} DISABLE ROW LEVEL SECURITY")

    def worker(self, consumer):
        settings = ConsumerSettings(
            database_url=self.url, redis_url=self.redis_url, key_prefix=self.prefix, block_seconds=0.01
        )
        return closing(Worker(consumer, settings))

    def apply(self, worker, ids):
        def has_applied():
            with suppress(DatabaseUnavailable):
                worker.run_once()
            return self.effects() == Counter(ids) and not self.pending()

        eventually(has_applied)


@pytest.fixture
def site(database_url, redis_url, prefix):
    loop_clock.stop()
    with Site(database_url, redis_url, prefix) as created:
        created.create_role()
        yield created
    for engine in created.engines:
        engine.dispose()
    with psycopg.connect(database_url, autocommit=True) as db:
        db.execute(f"DROP OWNED BY {created.role} CASCADE; DROP ROLE {created.role}")


def consumer_of(site, order=Order.ANY, *, is_joined=False):
    options = {}
    if is_joined:
        url = sqlalchemy.make_url(site.url).set(drivername="postgresql+psycopg")
        options["database"] = sqlalchemy.create_engine(url)
        site.engines.append(options["database"])
    consumer = Consumer("ledger", topics=[TOPIC], **options)
    consumer.on("credited", order=order)(note)
    return consumer


@pytest.mark.core
def test_relay_publishes_the_events_that_were_hidden_from_it(site):
    relay = site.relay(database_url=site.url)
    ids = site.write(2)
    drain(relay)
    site.secure("outbox", policy="USING (key = 'A')")
    ids += site.write(2, key="B") + site.write(2)
    with suppress(psycopg.OperationalError):
        drain(relay)
    site.open("outbox")
    drain(relay)
    assert site.ids() == ids


@pytest.mark.parametrize("policy", ["", "USING (key = 'A')", "TO pg_monitor USING (true)"])
def test_relay_skips_no_event_that_is_hidden_while_it_runs(site, policy):
    relay = site.relay(database_url=site.url)
    ids = site.write(2)
    drain(relay)
    site.secure("outbox", policy=policy)
    ids += site.write(2, key="B") + site.write(2)
    for _ in range(2):
        with pytest.raises(psycopg.OperationalError, match=f"{HIDDEN} outbox from role {site.role}: .*BYPASSRLS"):
            relay.run_once()
    site.open("outbox")
    drain(relay)
    assert site.ids() == ids


def test_window_that_is_hidden_between_two_pages_is_not_closed(site):
    site.write(30)
    windows = Store().windows
    with psycopg.connect(site.url, autocommit=True) as connection:
        window = windows.advance(connection, INITIAL_WINDOW)
        site.secure("outbox")
        with pytest.raises(psycopg.Error, match=HIDDEN):
            windows.page(connection, window, 10, 1 << 20)


@pytest.mark.parametrize("table", ["outbox_stream", "outbox_batch", "outbox_group"])
def test_relay_repairs_redis_only_from_whole_tables(site, table):
    relay = site.relay(database_url=site.url)
    ids = site.write(3)
    drain(relay)
    site.secure(table)
    site.redis.delete(site.key())
    loop_clock.advance(2)
    with pytest.raises(psycopg.OperationalError, match=f"{HIDDEN} {table} "):
        relay.run_once()
    site.open(table)
    drain(relay)
    assert site.ids() == ids


@pytest.mark.parametrize("table", ["outbox", "outbox_name", "outbox_schema_version"])
def test_new_relay_waits(site, table):
    ids = site.write(3)
    site.secure(table)
    relay = site.relay(database_url=site.url)
    with pytest.raises(psycopg.OperationalError, match=f"{HIDDEN} {table} "):
        relay.run_once()
    site.db.execute(f"ALTER ROLE {site.role} BYPASSRLS")
    drain(relay)
    assert site.ids() == ids


@pytest.mark.parametrize(
    "change", ["DROP POLICY given ON outbox", "CREATE POLICY few ON outbox AS RESTRICTIVE USING (false)"]
)
def test_relay_notices_that_a_policy_no_longer_shows_every_row(site, change):
    site.secure("outbox", policy="USING (true)")
    relay = site.relay(database_url=site.url)
    for _ in range(8):  # until the statements are prepared
        site.write()
        drain(relay)
    site.db.execute(change)
    site.write()
    with pytest.raises(psycopg.OperationalError, match=HIDDEN):
        relay.run_once()
    site.db.execute(f"ALTER ROLE {site.role} BYPASSRLS")
    drain(relay)
    assert site.ids() == site.outbox()


@pytest.mark.parametrize(
    "exemption",
    [
        "CREATE POLICY everything ON {table} USING (true)",
        "CREATE POLICY own ON {table} TO {role} USING (true); CREATE POLICY api ON {table} AS RESTRICTIVE TO pg_monitor USING (false)",  # noqa: E501
        "CREATE POLICY r ON {table} FOR SELECT USING (true); CREATE POLICY a ON {table} FOR INSERT WITH CHECK (true);"
        "CREATE POLICY w ON {table} FOR UPDATE USING (true); CREATE POLICY d ON {table} FOR DELETE USING (true)",
        "ALTER TABLE {table} OWNER TO {role}",
        "ALTER ROLE {role} BYPASSRLS",
    ],
    ids=["policy", "policy of the role", "policy per command", "owner", "BYPASSRLS"],
)
def test_role_that_sees_every_row_keeps_working(site, exemption):
    """The partitions have row-level security without a policy, as an event trigger would leave them."""
    site.secure(
        *[name for (name,) in site.db.execute("SELECT relname FROM pg_class WHERE relispartition AND relkind = 'r'")]
    )
    for table in (*outbox_statements.TABLES, *ledger_statements.TABLES):
        site.secure(table)
        site.db.execute(exemption.format(table=table, role=site.role))
    ids = site.write(30)
    drain(site.relay(database_url=site.url))
    with site.worker(consumer_of(site, Order.KEY)) as worker:
        while worker.run_once():
            pass
    assert site.effects() == Counter(ids)


def test_reader_needs_only_a_policy_for_select(site):
    site.write(3)
    site.secure("outbox", policy="FOR SELECT USING (true)")
    with psycopg.connect(site.url) as connection:
        assert Store().events.positions(connection) == (1, 3)


def test_replay_fails_instead_of_omitting_events(site):
    site.write(3)
    drain(site.relay())
    with psycopg.connect(site.url, autocommit=True) as connection:
        steps = replay(Store(), connection, site.transport(), site.settings(), Selection())
        site.secure("outbox")
        with pytest.raises(psycopg.Error, match=HIDDEN):
            list(steps)


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("table", ["processed_messages", "consumer_key_backlog"])
def test_worker_runs_nothing_while_its_ledger_is_hidden(site, table, is_joined):
    relay = site.relay()
    with site.worker(consumer_of(site, Order.KEY, is_joined=is_joined)) as worker:
        before = []
        for _ in range(8):  # until the statements are prepared
            before += site.write(2)
            drain(relay)
            site.apply(worker, before)
        site.secure(table)
        during = site.write(3)
        drain(relay)
        with pytest.raises(DatabaseUnavailable):
            eventually(lambda: worker.run_once() and False)
        with pytest.raises(DatabaseUnavailable, match=f"{HIDDEN} {table} "):
            worker.run_once()
        assert site.effects() == Counter(before)
        assert site.one("SELECT count(*) FROM message_failures") == 0
        site.db.execute(f"ALTER ROLE {site.role} BYPASSRLS")
        site.apply(worker, before + during)


def test_hidden_pause_does_not_end(site):
    site.secure("consumer_pauses")
    with psycopg.connect(site.url) as connection, pytest.raises(psycopg.Error, match=HIDDEN):
        list_pauses(connection, "public", "ledger")


def test_ledger_retention_keeps_a_row_whose_dead_letter_is_hidden(site):
    site.db.execute("INSERT INTO processed_messages (consumer, event_id) VALUES ('ledger', gen_random_uuid())")
    site.secure("dead_letters")
    cleanup = RowCleanup("ledger", LedgerPartitions("public"))
    tomorrow = site.one("SELECT now()") + timedelta(days=1)
    with psycopg.connect(site.url, autocommit=True) as connection, pytest.raises(psycopg.Error, match=HIDDEN):
        cleanup.delete_expired(connection, tomorrow, 10)
    assert site.one("SELECT count(*) FROM processed_messages") == 1


def test_retention_keeps_a_partition_whose_rows_are_hidden(site, caplog):
    site.write(3)
    drain(site.relay())
    [(partition,)] = site.db.execute("SELECT DISTINCT tableoid::regclass::text FROM outbox")
    site.db.execute("UPDATE outbox SET created_at = created_at - interval '1 year'")
    site.secure(partition)
    ids = site.outbox() + site.write(2)
    drain(site.relay(database_url=site.url))
    assert f"{HIDDEN} {partition} " in caplog.text
    assert site.ids() == site.outbox() == ids


def test_worker_warns_that_a_hidden_partition_stops_its_retention(site, caplog):
    site.secure("processed_messages_default")
    ids = site.write(2)
    drain(site.relay())
    site.redis.hset(f"{site.key()}:relay", "oldest", 1)  # nothing is purged until a relay has stated this
    with site.worker(consumer_of(site)) as worker:
        site.apply(worker, ids)
    [record] = [each for each in caplog.records if getattr(each, "action", "") == "retention_denied"]
    assert f"{HIDDEN} processed_messages_default " in record.getMessage()


def test_handler_keeps_its_own_row_security(site):
    site.db.execute("CREATE TABLE tenants AS SELECT * FROM (VALUES ('A'), ('B')) AS given (name)")
    site.db.execute(f"GRANT SELECT ON tenants TO {site.role}")
    site.secure("tenants", policy="USING (name = 'A')")
    seen = []
    consumer = Consumer("ledger", topics=[TOPIC])

    @consumer.on("credited", order=Order.KEY)
    def read(event: Envelope, session: Session):
        seen.extend(session.scalars(sqlalchemy.text("SELECT name FROM tenants")))

    site.write()
    drain(site.relay())
    with site.worker(consumer) as worker:
        eventually(worker.run_once)
    assert seen == ["A"]
