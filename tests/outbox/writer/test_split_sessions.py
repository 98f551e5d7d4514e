"""A Session records in the only database that it has written. If it writes to a second one, it commits nothing."""

import asyncio
import gc
import secrets
import weakref
from contextlib import contextmanager
from datetime import timedelta

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from consumer import first_time
from outbox import Event, SettingsError, record, record_async
from outbox.embedded import postgres_servers
from outbox.writer import JobWriter
from pytest_outbox import missing
from tests.support.drivers import dialect
from tests.support.standby import PRIMARY, base_backup

pytestmark = pytest.mark.xdist_group("split_sessions")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


def placed(**fields):
    return Event(topic="orders", type="order.placed", payload={}, **fields)


def sql(statement):
    return lambda session: session.execute(sa.text(statement), bind_arguments={"mapper": Order})


def add(session):
    session.add(Order())


def add_and_flush(session):
    session.add(Order())
    session.flush()


def add_in_a_savepoint(session):
    with session.begin_nested():
        session.add(Order())


def add_and_roll_back(session):
    with session.begin_nested() as savepoint:
        add_and_flush(session)
        savepoint.rollback()


def insert(session):
    session.execute(sa.insert(Order))


def read(session):
    session.execute(sa.select(Order)).all()


def place(session):
    record(session, placed())


def place_later(session):
    record(session, placed(run_at=timedelta(hours=1)))


def write_to_default(session):
    session.execute(sa.text("UPDATE outbox_epoch SET epoch = epoch"))


def commit(session, *steps):
    for step in steps:
        step(session)
    session.commit()


def count(engine, table):
    with engine.connect() as connection:
        return connection.exec_driver_sql(f"SELECT count(*) FROM {table}").scalar()  # noqa: S608 - ours


@contextmanager
def engine_of(url, **options):
    engine = sa.create_engine(url, **options)
    yield engine
    engine.dispose()


@pytest.fixture(scope="module")
def _shop(new_database_url):
    with engine_of(dialect(new_database_url())) as engine:
        Base.metadata.create_all(engine)
        with engine.begin() as connection:
            connection.exec_driver_sql("""
                CREATE TABLE stock AS SELECT 1 AS id;
                CREATE FUNCTION add_order() RETURNS void LANGUAGE sql AS 'INSERT INTO orders DEFAULT VALUES'
            """)
        yield engine


@pytest.fixture(scope="module")
def _main(_module_url):
    with engine_of(dialect(_module_url)) as engine:
        yield engine


@pytest.fixture
def shop(_shop):
    with _shop.begin() as connection:
        connection.exec_driver_sql("DELETE FROM orders; DELETE FROM outbox")
    return _shop


@pytest.fixture
def main(_main):
    with _main.begin() as connection:
        connection.exec_driver_sql("DELETE FROM outbox; DELETE FROM outbox_delayed")
    return _main


@pytest.fixture
def session(main, shop):
    with Session(main, binds={Order: shop}) as session:
        yield session
        session.rollback()


@pytest.fixture
def saved(main, shop):
    """Count the events and orders. The pools' connections would also see a transaction that was left open."""
    return lambda: (count(main, "outbox"), count(shop, "orders"))


def statements_of(engine, **options):
    """Return a variant of the engine, and the list of its statements."""
    executed = []
    variant = engine.execution_options(**options)
    sa.event.listen(variant, "before_cursor_execute", lambda _, __, statement, *___: executed.append(statement))
    return variant, executed


every_write = pytest.mark.parametrize(
    "write",
    [
        add,
        add_and_flush,
        add_in_a_savepoint,
        insert,
        sql("INSERT INTO orders DEFAULT VALUES"),
        sql("SELECT add_order()"),
    ],
)


# --- recorded with the row -----------------------------------------------------------------------------------------


@every_write
@pytest.mark.parametrize("has_default", [True, False])
def test_events_follow_the_only_write(main, shop, saved, write, has_default):
    with Session(main if has_default else None, binds={Order: shop, sa.table("other"): main}) as session:
        session.execute(sa.select(1), bind_arguments={"bind": main})
        commit(session, write, place, place)
    assert (*saved(), count(shop, "outbox")) == (0, 1, 2)


def test_event_that_follows_a_write_is_rolled_back_with_its_savepoint(session, shop, saved):
    add_and_flush(session)
    with session.begin_nested() as savepoint:
        place(session)
        savepoint.rollback()
    session.commit()
    assert (*saved(), count(shop, "outbox")) == (0, 1, 0)


@pytest.mark.parametrize("hook", ["before_commit", "after_flush", "after_flush_postexec"])
def test_event_from_a_hook_follows_the_write(session, shop, saved, hook):
    sa.event.listen(session, hook, lambda *_: place(session))
    commit(session, add)
    assert (*saved(), count(shop, "outbox")) == (0, 1, 1)


def test_earlier_writes_in_a_joined_transaction_do_not_attract_the_event(main, shop, saved):
    with main.begin() as default, shop.begin() as other:
        other.execute(sa.insert(Order))
        commit(Session(default, binds={Order: other}), read, place)
    assert saved() == (1, 1)


@pytest.mark.parametrize(
    "is_write",
    [
        lambda session, _: session._flushing,
        lambda _, clause: getattr(clause, "is_dml", False),
    ],
    ids=["flush", "statement"],
)
@pytest.mark.parametrize("replica_options", [{"postgresql_readonly": True}, {"isolation_level": "AUTOCOMMIT"}])
def test_routing_session_uses_its_primary_before_any_write(main, shop, is_write, replica_options):
    replica = main.execution_options(**replica_options)

    class Routing(Session):
        def get_bind(self, mapper=None, clause=None):
            return shop if is_write(self, clause) else replica

    session = scoped_session(sessionmaker(class_=Routing))
    key = secrets.token_hex()
    for is_new in (True, False):
        session.execute(sa.select(1))
        assert first_time(session, "orders", key) is is_new
        place(session)
        JobWriter().record(session, placed())
        session.commit()
    session.remove()
    assert (count(main, "outbox"), count(shop, "outbox")) == (0, 4)


def test_session_that_routes_every_write_by_its_model_uses_its_default(main, shop, saved):
    class Routing(Session):
        def get_bind(self, mapper=None, clause=None):
            return {Order: shop}[mapper.class_] if self._flushing else main

    with Routing() as session:
        commit(session, place)
    assert saved() == (1, 0)


def test_key_stays_in_the_default_database_after_a_write_elsewhere(session):
    key = secrets.token_hex()
    assert first_time(session, "orders", key)
    commit(session)
    add_and_flush(session)
    assert not first_time(session, "orders", key)


# --- refused -------------------------------------------------------------------------------------------------------


@every_write
@pytest.mark.parametrize("event_first", [False, True])
def test_write_to_another_database_is_refused(session, main, shop, saved, write, event_first):
    steps = (place, write) if event_first else (write_to_default, write, place)
    with pytest.raises(SettingsError) as refused:
        commit(session, *steps)
    for name in ("order.placed", main.url.database, shop.url.database):
        assert name in str(refused.value)
    session.rollback()
    assert saved() == (0, 0)

    commit(session, add)  # the next transaction has no event
    assert saved() == (0, 1)


def test_delayed_event_does_not_commit_without_its_row(session, main, shop):
    with pytest.raises(SettingsError):
        commit(session, place_later, add)
    session.rollback()
    assert (count(main, "outbox_delayed"), count(shop, "orders")) == (0, 0)


def test_write_to_the_default_database_after_an_event_elsewhere_is_refused(session, shop, saved):
    with pytest.raises(SettingsError):
        commit(session, add, place, write_to_default)
    session.rollback()
    assert (*saved(), count(shop, "outbox")) == (0, 0, 0)


def test_record_itself_refuses_saved_objects(session):
    write_to_default(session)
    order = Order()
    session.add(order)
    session.flush()
    with pytest.raises(SettingsError):
        place(session)


def test_refused_block_leaves_no_transaction_open(main, shop, saved):
    with (
        pytest.raises(SettingsError),
        Session(main, binds={Order: shop}) as session,
        session.begin(),
    ):
        place(session)
        add(session)
    assert saved() == (0, 0)


def test_second_commit_saves_nothing(session, saved):
    with pytest.raises(SettingsError):
        commit(session, place, add)
    with pytest.raises(sa.exc.PendingRollbackError):
        session.commit()
    session.close()
    assert saved() == (0, 0)


@pytest.mark.parametrize("hook", ["before_commit", "before_flush", "after_flush", "after_flush_postexec"])
def test_event_from_a_hook_of_the_commit_is_refused(session, saved, hook):
    sa.event.listen(session, hook, lambda *_: place(session))
    with pytest.raises(SettingsError):
        commit(session, write_to_default, add)
    session.close()
    assert saved() == (0, 0)


def test_row_from_a_hook_of_the_commit_is_refused(session, saved):
    sa.event.listen(session, "before_commit", add)
    with pytest.raises(SettingsError):
        commit(session, place)
    session.close()
    assert saved() == (0, 0)


def test_routing_session_is_refused(main, shop, saved):
    class Routing(Session):
        def get_bind(self, mapper=None, **_):
            return shop if mapper else main

    with Routing() as session, pytest.raises(SettingsError):
        commit(session, place, add)
    assert saved() == (0, 0)


@pytest.mark.parametrize("steps", [(add, place), (place, add), (place, insert)])
def test_row_in_another_kind_of_database_is_refused(main, steps):
    with engine_of("sqlite://") as other:
        Base.metadata.create_all(other)
        with Session(main, binds={Order: other}) as session, pytest.raises(SettingsError):
            commit(session, *steps)
        assert (count(main, "outbox"), count(other, "orders")) == (0, 0)
        with Session(main, binds={Order: other}) as session:
            commit(session, read, place)
        assert count(main, "outbox") == 1


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
def test_async_session_may_read_but_not_write(main, shop, saved, driver):
    default, other = (
        create_async_engine(each.url.set(drivername=f"postgresql+{driver}"), poolclass=sa.NullPool)
        for each in (main, shop)
    )

    async def run(statement):
        async with AsyncSession(default, binds={Order: other}) as session, session.begin():
            await record_async(session, placed())
            await session.execute(statement)

    with pytest.raises(SettingsError):
        asyncio.run(run(sa.insert(Order)))
    asyncio.run(run(sa.select(Order)))
    assert saved() == (1, 0)


# --- accepted ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize(
    "step",
    [
        read,
        add_and_roll_back,
        sql("SELECT setval('orders_id_seq', 1000), nextval('orders_id_seq')"),
        sql("SELECT FROM stock FOR UPDATE"),
        sql("CREATE TEMPORARY TABLE scratch ON COMMIT DROP AS SELECT 1; INSERT INTO scratch VALUES (2)"),
        lambda session: session.execute(sa.delete(Order).where(Order.id < 0)),
    ],
)
def test_session_that_saves_no_row_elsewhere_commits(main, shop, saved, caplog, step, driver):
    other = sa.create_engine(shop.url.set(drivername=f"postgresql+{driver}"), poolclass=sa.NullPool)
    with Session(main, binds={Order: other}) as session:
        commit(session, step, place, step if step is read else read)
    assert saved() == (1, 0)
    assert not caplog.records


@pytest.fixture
def limited(shop):
    """An engine whose role may not run the checks that the test revokes."""
    role = f"limited_{secrets.token_hex(4)}"
    with shop.begin() as connection:
        connection.exec_driver_sql(f"CREATE ROLE {role}; GRANT ALL ON orders, orders_id_seq TO {role}")
    yield sa.create_engine(shop.url, connect_args={"options": f"-c role={role}"}, poolclass=sa.NullPool)
    with shop.begin() as connection:
        connection.exec_driver_sql(f"DROP OWNED BY {role}; DROP ROLE {role}")
        connection.exec_driver_sql("GRANT EXECUTE ON FUNCTION pg_current_xact_id_if_assigned, pg_lock_status TO PUBLIC")


@pytest.mark.parametrize(
    "functions", ["pg_current_xact_id_if_assigned", "pg_current_xact_id_if_assigned, pg_lock_status"]
)
def test_database_that_refuses_the_check_may_be_read_but_not_written(main, shop, limited, saved, functions):
    with shop.begin() as connection:
        connection.exec_driver_sql(f"REVOKE EXECUTE ON FUNCTION {functions} FROM PUBLIC")
    with Session(main, binds={Order: limited}) as session:
        commit(session, read, place, read)
        with pytest.raises(SettingsError):
            commit(session, place, add)
    assert saved() == (1, 0)


def test_failed_read_elsewhere_does_not_prevent_the_commit(session, saved):
    with pytest.raises(sa.exc.DataError):
        sql("SELECT 1 / 0")(session)
    commit(session, place)
    assert saved() == (1, 0)


@pytest.mark.parametrize("step", [place, place_later])
def test_event_that_was_rolled_back_does_not_count(session, saved, step):
    with session.begin_nested() as savepoint:
        step(session)
        savepoint.rollback()
    commit(session, add)
    assert saved() == (0, 1)


def test_job_that_has_committed_by_itself_does_not_count(main, shop, saved):
    with Session(main.execution_options(isolation_level="AUTOCOMMIT"), binds={Order: shop}) as session:
        JobWriter().record(session, placed())
        commit(session, add)
    assert saved() == (1, 1)


def test_row_in_the_default_database_commits(main, shop):
    with Session(shop, binds={sa.table("other"): main}) as session:
        session.connection(bind_arguments={"bind": main})
        commit(session, add, place)
    assert (count(shop, "outbox"), count(shop, "orders")) == (1, 1)


def test_explicit_connection_states_the_database(session, shop, saved):
    add_and_flush(session)
    place(session.connection(bind_arguments={"mapper": Order}))
    place(session.connection())
    session.commit()
    assert (*saved(), count(shop, "outbox")) == (1, 1, 1)


def test_two_phase_session_is_not_checked(main, shop):
    with Session(main, binds={Order: shop}, twophase=True) as session:
        add(session)
        place(session)
        assert session.scalar(sa.text("SELECT count(*) FROM outbox")) == 1
        session.rollback()


def test_connections_that_the_application_commits_are_not_checked(main, shop, saved):
    with main.begin() as default, shop.begin() as other:
        session = Session(default, binds={Order: other})
        commit(session, place, add)
    assert saved() == (1, 1)


# --- cost ----------------------------------------------------------------------------------------------------------


def test_session_with_one_connection_sends_only_the_insert(main, shop):
    default, on_default = statements_of(main)
    other, on_other = statements_of(shop)
    with Session(default, binds={Order: other}) as session:
        commit(session, place)
    assert (len(on_default), on_other) == (1, [])


@pytest.mark.parametrize(("has_saved", "before_commit"), [(True, 1), (False, 3)])
def test_database_that_is_read_is_asked_early_only_if_no_object_was_saved(main, shop, has_saved, before_commit):
    other, statements = statements_of(main)
    order = Order()
    with Session(shop) as session:
        session.execute(sa.select(1), bind_arguments={"bind": other})
        if has_saved:
            session.add(order)
        place(session)
        place(session)
        assert len(statements) == before_commit
        session.commit()
    assert len(statements) == before_commit + 2


def test_connection_in_autocommit_mode_is_not_asked(main, shop):
    other, statements = statements_of(shop, isolation_level="AUTOCOMMIT")
    with Session(main, binds={Order: other}) as session:
        commit(session, read, place)
    assert len(statements) == 1


@pytest.mark.long
def test_standby_is_not_asked(main, own_postgres):
    complete = [path for path in postgres_servers().values() if (path / "pg_basebackup").exists()]
    binaries = complete[0] if complete else missing("no pg_basebackup: apt-get install postgresql")
    primary = own_postgres(binaries=binaries, settings=PRIMARY)
    standby = own_postgres(data_dir=base_backup(primary, binaries, "standby"), binaries=binaries, settings=PRIMARY)
    other, statements = statements_of(sa.create_engine(dialect(standby.url), poolclass=sa.NullPool))
    with Session(main, binds={Order: other}) as session:
        commit(session, sql("SELECT 1"), place)
    assert (count(main, "outbox"), len(statements)) == (1, 1)


def test_guard_keeps_no_connection_out_of_the_pool(main, shop):
    gc.disable()
    try:
        with Session(main, binds={Order: shop}) as session:
            read(session)
            place(session)
            connection = weakref.ref(session.connection())
            session.commit()
        assert connection() is None
    finally:
        gc.enable()
