"""`record` warns if its Session has written to another database than the one that receives the event."""

import asyncio
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from outbox import Event, record, record_async
from outbox.postgres import split_sessions
from tests.support.drivers import dialect
from tests.support.restore import records

pytestmark = pytest.mark.xdist_group("split_sessions")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


def placed(type="order.placed"):
    return Event(topic="orders", type=type, payload={})


def add_and_flush(session):
    session.add(Order())
    session.flush()


def add_in_a_savepoint(session):
    with session.begin_nested():
        session.add(Order())


def read(session):
    session.execute(sa.select(Order)).all()


@pytest.fixture(scope="module")
def shop(new_database_url):
    engine = sa.create_engine(dialect(new_database_url()))
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture(scope="module")
def main(_module_url):
    engine = sa.create_engine(dialect(_module_url))
    yield engine
    engine.dispose()


@pytest.fixture
def session(main, shop):
    with Session(main, binds={Order: shop}) as session:
        yield session
        session.rollback()


@pytest.fixture
def warnings(caplog, monkeypatch):
    monkeypatch.setattr(split_sessions, "_next_check", {})
    return lambda: [each.getMessage() for each in records(caplog, "separate_commit")]


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(split_sessions, "clock", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.fixture
def statements(shop):
    """The statements that the orders' database receives."""
    executed = []

    def note(connection, cursor, statement, *_):
        executed.append(statement)

    sa.event.listen(shop, "before_cursor_execute", note)
    yield executed
    sa.event.remove(shop, "before_cursor_execute", note)


@pytest.mark.parametrize(
    "write",
    [
        lambda session: session.add(Order()),
        lambda session: session.execute(sa.insert(Order)),
        add_and_flush,
        add_in_a_savepoint,
    ],
)
def test_write_to_another_database_warns_once(session, main, shop, warnings, clock, write):
    write(session)
    record(session, placed())
    clock.now += 3600
    record(session, placed())
    [warning] = warnings()
    for name in ("order.placed", main.url.database, shop.url.database):
        assert name in warning


def test_routing_session_warns(main, shop, warnings):
    class Routing(Session):
        def get_bind(self, mapper=None, **_):
            return shop if mapper else main

    with Routing() as session, session.begin():
        session.add(Order())
        record(session, placed())
    assert len(warnings()) == 1


@pytest.mark.parametrize(("has_failed", "count"), [(False, 1), (True, 0)])
def test_async_session_warns_unless_the_other_transaction_has_failed(main, shop, warnings, has_failed, count):
    default, other = (
        create_async_engine(each.url.set(drivername="postgresql+asyncpg"), poolclass=sa.NullPool)
        for each in (main, shop)
    )

    async def place():
        async with AsyncSession(default, binds={Order: other}) as session:
            await session.execute(sa.insert(Order))
            if has_failed:
                with pytest.raises(sa.exc.DBAPIError):
                    await session.execute(sa.text("SELECT 1 / 0"), bind_arguments={"mapper": Order})
            await record_async(session, placed())

    asyncio.run(place())
    assert len(warnings()) == count


def test_unused_bind_is_quiet_and_receives_no_statement(session, warnings, statements):
    record(session, placed())
    assert (warnings(), statements) == ([], [])


def test_database_that_is_only_read_is_asked_once_a_minute(session, warnings, statements, clock):
    read(session)
    statements.clear()
    for _ in range(3):
        record(session, placed())
    assert (warnings(), len(statements)) == ([], 1)

    session.add(Order())
    clock.now += 60
    record(session, placed())
    assert len(warnings()) == 1


def test_row_in_the_default_database_is_quiet(main, shop, warnings):
    with Session(shop, binds={sa.table("other"): main}) as session, session.begin():
        session.connection(bind_arguments={"bind": main})
        session.add(Order())
        record(session, placed())
    assert warnings() == []


def test_explicit_connection_is_quiet(session, warnings):
    add_and_flush(session)
    record(session.connection(bind_arguments={"mapper": Order}), placed())
    record(session.connection(), placed())
    assert warnings() == []


def test_two_phase_commit_is_quiet(main, shop, warnings):
    with Session(main, binds={Order: shop}, twophase=True) as session:
        session.add(Order())
        record(session, placed())
    assert warnings() == []


def test_lost_connection_is_not_asked(session, warnings):
    read(session)
    session.connection(bind_arguments={"mapper": Order}).invalidate()
    record(session, placed())
    assert warnings() == []


def test_connection_in_autocommit_mode_is_not_asked(main, shop, warnings, statements):
    """If it has dropped, the question would fail a Session that can still commit."""
    with Session(main, binds={Order: shop.execution_options(isolation_level="AUTOCOMMIT")}) as session:
        read(session)
        statements.clear()
        record(session, placed())
    assert (warnings(), statements) == ([], [])


def test_server_without_the_function_is_not_asked(session, shop, warnings, statements, monkeypatch):
    add_and_flush(session)
    statements.clear()
    monkeypatch.setattr(shop.dialect, "server_version_info", (12, 22))
    record(session, placed())
    assert (warnings(), statements) == ([], [])


def test_types_that_come_from_data_use_bounded_memory(session, warnings, statements, monkeypatch):
    monkeypatch.setattr(split_sessions, "_MAX_TYPES", 2)
    read(session)
    statements.clear()
    for number in range(5):
        record(session, placed(f"type{number}"))
    assert (len(split_sessions._next_check), len(statements)) == (2, 2)
