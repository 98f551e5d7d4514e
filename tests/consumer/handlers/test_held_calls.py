"""A call of `delay` before a Flask request's first write shares the fate of the request's writes."""

import sqlite3
import threading
from contextlib import closing, nullcontext, suppress
from http.client import HTTPConnection

import flask
import flask_sqlalchemy
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, registry, scoped_session, sessionmaker
from werkzeug.serving import make_server

from consumer import Consumer, first_time
from consumer.testing import eager
from outbox import InvalidEvent, NoTransaction, context
from outbox.envelope import decode_json
from tests.support.drivers import dialect

REFUSED = "refused"
TABLES = """
    CREATE TABLE orders (
        id int PRIMARY KEY, state text CHECK (state <> 'refused'), parent int REFERENCES orders INITIALLY DEFERRED
    )
"""


@registry().mapped
class Order:
    __tablename__ = "orders"
    id = sa.Column(sa.Integer, primary_key=True)
    state = sa.Column(sa.Text)


@pytest.fixture
def shared_tables():
    return TABLES


class Shop:
    """A site with one order and one task. A request performs steps, which are this class's methods."""

    def __init__(self, url, connection, has_extension=True, app=None, poolclass=sa.NullPool):
        self._connection = connection
        self.reset()
        self.app = app or flask.Flask("shop")
        if has_extension:
            self.app.config["SQLALCHEMY_DATABASE_URI"] = dialect(url)
            database = flask_sqlalchemy.SQLAlchemy(self.app, engine_options={"poolclass": poolclass})
            self.database = database
            self.session = database.session
        else:
            database = self.session = scoped_session(sessionmaker(sa.create_engine(dialect(url), poolclass=poolclass)))
            self.app.teardown_request(lambda _: self.session.remove())
        consumer = Consumer("shop", queues=["work"], database=database)
        self.refund = consumer.task(type="refund")(lambda label: self.ran.append(label))
        self.app.add_url_rule("/<steps>", view_func=self.perform)

    def reset(self):
        self.ran = []
        self._connection.execute("DELETE FROM outbox; DELETE FROM orders; INSERT INTO orders VALUES (1, 'paid')")

    def request(self, steps):
        """Return the response's status, or `REFUSED` if the request fails because it has dropped a call."""
        errors = []
        with flask.got_request_exception.connected_to(lambda _, exception: errors.append(exception), self.app):
            try:
                status = self.app.test_client().get(f"/{steps}").status_code
            except NoTransaction:  # in the teardown
                return REFUSED
        return REFUSED if any(isinstance(error, NoTransaction) for error in errors) else status

    def perform(self, steps):
        for number, step in enumerate(steps.split()):
            self._number = number
            with suppress(sa.exc.DBAPIError) if step.endswith("!") else nullcontext():
                (getattr(self, step.rstrip("!"), None) or getattr(self.session, step.rstrip("!")))()
        return ""

    def calls(self):
        stored = self._connection.execute("SELECT data FROM outbox ORDER BY position").fetchall()
        return self.ran + [decode_json(data)["label"] for (data,) in stored]

    def delay(self):
        self.refund.delay(self._number)

    def key(self):
        first_time(self.session, "webhooks", "evt_1")

    def read(self):
        return self.session.get_one(Order, 1)

    def lock(self):
        self.session.get_one(Order, 1, with_for_update=True)

    def change(self):
        self.read().state = "cancelled"

    def restate(self):
        self.read().state = "paid"

    def read_only(self):
        self.session.execute(sa.text("SET TRANSACTION READ ONLY"))

    def scratch(self):
        self.session.execute(sa.text("CREATE TEMPORARY TABLE report (id int); INSERT INTO report VALUES (1)"))

    def spoil(self):
        self.read().state = "refused"

    def delete(self):
        self.session.delete(self.read())

    def update(self):
        self.session.execute(sa.text("UPDATE orders SET state = 'cancelled'"))

    def bad_update(self):
        self.session.execute(sa.text("UPDATE orders SET state = 'refused'"))

    def orphan(self):
        self.session.execute(sa.text("UPDATE orders SET parent = 9"))

    def bad_read(self):
        self.session.execute(sa.text("SELECT 1 / 0"))

    def bad_block(self):
        with self.session.begin():
            self.bad_update()

    def bad_savepoint(self):
        with self.session.begin_nested():
            self.bad_update()

    def delay_in_bad_savepoint(self):
        with self.session.begin_nested():
            self.delay()
            self.bad_update()

    def delay_in_spoiled_block(self):
        with self.session.begin_nested() if self.session().in_transaction() else self.session.begin():
            self.delay()
            self.spoil()
            self.session.flush()

    def disconnect(self):
        backend = self.session.connection().connection.driver_connection.info.backend_pid
        self._connection.execute("SELECT pg_terminate_backend(%s, 10000)", [backend])

    def abort(self):
        flask.abort(409)


@pytest.fixture
def db(database_url):
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def shop(database_url, db):
    return Shop(database_url, db)


@pytest.fixture(scope="module")
def pooled_shops(new_database_url):
    """A site with and one without the extension. `CASES` share them, because connecting costs more than a case."""
    url = new_database_url()
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(TABLES)
        shops = {each: Shop(url, connection, has_extension=each, poolclass=sa.QueuePool) for each in (True, False)}
        yield shops
    for shop in shops.values():
        with shop.app.app_context():
            shop.session.get_bind().dispose()


#: The steps of a request, its status, and the numbers of the steps whose calls are made. A "!" catches an error.
CASES = [
    ("read delay change commit", 200, [1]),
    ("delay change delay commit", 200, [0, 2]),
    ("delay bad_savepoint! commit", 200, [0]),
    ("delay delay_in_bad_savepoint! commit", 200, [0]),
    ("delay", 200, [0]),
    ("read delay delay read", 200, [1, 2]),
    ("delay lock", 200, [0]),
    ("lock delay", 200, [1]),
    ("lock delay commit", 200, [1]),
    ("update delay commit", 200, [1]),
    ("update delay", REFUSED, []),
    ("key delay", REFUSED, []),
    ("update delay bad_read", 500, []),
    ("lock delay change abort", 409, []),
    ("read delay rollback", 200, [1]),
    ("delay read abort", 409, [0]),
    ("delay bad_read! rollback", 200, [0]),
    ("delay bad_read! commit", 200, [0]),
    ("delay read_only bad_read!", 200, [0]),
    ("read_only delay read commit", 200, [1]),
    ("delay restate flush", 200, [0]),
    ("delay scratch", 200, [0]),
    ("change commit read delay", 200, [3]),
    ("delay commit update rollback", 200, [0]),
    ("update rollback delay", 200, [2]),
    ("delay bad_update! delay", REFUSED, [2]),
    ("delay spoil commit! delay", REFUSED, [3]),
    ("read delay spoil commit", 500, []),
    ("delay orphan commit", 500, []),
    ("delay bad_update", 500, []),
    ("delay bad_block", 500, []),
    ("delay bad_savepoint", 500, []),
    ("delay change abort", 409, []),
    ("delay delete close", REFUSED, []),
    ("delay change rollback", 200, []),
    ("read delay update abort", 409, []),
    ("read delay update rollback change commit", 200, []),
    ("read delay rollback update abort", 409, []),
    ("change commit delay bad_update", 500, [2]),
    ("change commit delay restate", 200, [2]),
    ("change commit delay update", 200, [2]),
    ("change commit delay bad_savepoint!", 200, [2]),
    ("change commit delay restate commit", 200, [2]),
    ("change commit delay restate abort", 409, [2]),
    ("change commit delay restate rollback", 200, [2]),
    ("change commit delay bad_update!", 200, [2]),
    ("change commit delay spoil flush!", 200, [2]),
    ("change commit delay spoil commit! rollback", 200, [2]),
    ("change commit update delay", REFUSED, []),
    ("delay change", REFUSED, []),
    ("change delay", REFUSED, []),
    ("change delay close commit", REFUSED, []),
    ("change delay bad_read! commit", REFUSED, []),
    ("change delay bad_savepoint!", REFUSED, []),
    ("change delay spoil flush!", REFUSED, []),
    ("begin delay", REFUSED, []),
    ("change delay abort", 409, []),
    ("change delay close abort", 409, []),
    ("change delay bad_read", 500, []),
    ("change delay rollback", 200, []),
    ("change delay commit update", 200, [1]),
    ("change delay bad_savepoint! commit", 200, [1]),
    ("change delay spoil commit! rollback", 200, []),
    ("delay spoil commit! rollback", 200, []),
    ("delay read close", 200, [0]),
    ("delay close change rollback", 200, []),
    ("delay_in_bad_savepoint!", 200, []),
    ("delay_in_spoiled_block!", 200, []),
    ("read delay_in_spoiled_block!", 200, []),
]


@pytest.mark.parametrize(("steps", "status", "calls"), CASES)
@pytest.mark.parametrize(
    "mode", ["extension", *(pytest.param(each, marks=pytest.mark.long) for each in ("scoped session", "eager"))]
)
def test_call_shares_the_fate_of_the_requests_writes(pooled_shops, mode, steps, status, calls):
    shop = pooled_shops[mode != "scoped session"]
    shop.reset()
    with eager() if mode == "eager" else nullcontext():
        assert shop.request(steps) == status
    assert shop.calls() == calls
    assert shop.request("change commit") == 200
    assert shop.calls() == calls


def test_call_commits_in_the_transaction_of_the_write(shop, db):
    shop.request("delay change commit")
    assert db.execute("SELECT outbox.xmin = orders.xmin FROM outbox, orders").fetchall() == [(True,)]


def test_request_fails_if_its_call_cannot_be_recorded_at_its_end(shop, db):
    db.execute("ALTER TABLE outbox RENAME TO moved")
    try:
        assert shop.request("read delay") == 500
    finally:
        db.execute("ALTER TABLE moved RENAME TO outbox")
    assert (shop.request("change commit"), shop.calls()) == (200, [])


def test_commit_after_a_failed_write_records_no_call(shop):
    assert (shop.request("delay bad_update! commit"), shop.calls()) == (500, [])


class SilentDriver(sqlite3.Connection):
    """Like MySQL's drivers, it does not tell whether its transaction has written."""

    @property
    def in_transaction(self):
        raise AttributeError


@pytest.mark.parametrize("kind", ["postgresql", "other"])
@pytest.mark.parametrize(
    ("steps", "status", "calls"),
    [
        ("find delay", 200, [1]),
        ("delay find", 200, [0]),
        ("find delay change commit", 200, [1]),
        ("delay purge abort", 409, []),
        ("visit flush delay abort", 409, []),
        ("delay change visit commit", 500, []),
    ],
)
def test_call_follows_the_writes_to_a_second_database(database_url, db, kind, steps, status, calls):
    app = flask.Flask("shop")
    second = {"url": "sqlite://", "connect_args": {"factory": SilentDriver}}
    if kind == "postgresql":
        second = {"url": dialect(database_url), "poolclass": sa.NullPool}
    app.config["SQLALCHEMY_BINDS"] = {"second": second}
    shop = Shop(database_url, db, app=app)

    class Visit(shop.database.Model):
        __bind_key__ = "second"
        id = sa.Column(sa.Integer, primary_key=True)

    with app.app_context():
        shop.database.create_all("second")
    visit = Visit()
    shop.find = lambda: shop.session.get(Visit, 1)
    shop.visit = lambda: shop.session.add(visit)
    shop.purge = lambda: shop.session.execute(sa.delete(Visit))
    try:
        assert (shop.request(steps), shop.calls()) == (status, calls)
    finally:
        with app.app_context():
            shop.database.drop_all("second")
            shop.database.engines["second"].dispose()


def test_call_is_held_on_a_variant_of_an_engine(database_url, db):
    shop = Shop(database_url, db, has_extension=False)
    engine = sa.create_engine(dialect(database_url), poolclass=sa.NullPool)
    shop.session.configure(bind=engine.execution_options(schema_translate_map={None: "public"}))
    assert (shop.request("read delay change commit"), shop.calls()) == (200, [1])


def test_lost_connection_of_a_reading_request_keeps_the_call(shop):
    assert shop.request("read delay disconnect") == 200
    assert shop.calls() == [1]


@pytest.mark.parametrize(("steps", "calls"), [("delay change", [0]), ("change delay", [1]), ("delay change abort", [])])
def test_teardown_may_commit(shop, steps, calls):
    shop.app.teardown_appcontext(lambda _: "abort" in steps or shop.session.commit())
    assert shop.request(steps) != REFUSED
    assert shop.calls() == calls


@pytest.mark.parametrize("hook", ["change", "update"])
@pytest.mark.parametrize(("steps", "status", "calls"), [("delay", REFUSED, []), ("delay commit", 200, [0])])
def test_uncommitted_change_before_the_view_does_not_drop_its_call_silently(shop, hook, steps, status, calls):
    shop.app.before_request(getattr(shop, hook))
    assert (shop.request(steps), shop.calls()) == (status, calls)


def test_server_reports_a_dropped_call_to_the_client(shop):
    server = make_server("127.0.0.1", 0, shop.app)
    thread = threading.Thread(target=server.handle_request)
    thread.start()
    with closing(HTTPConnection("127.0.0.1", server.port, timeout=30)) as client:
        client.request("GET", "/change%20delay")
        status = client.getresponse().status
    thread.join()
    server.server_close()
    assert status == 500


def test_error_of_a_request_that_drops_a_call_propagates(shop):
    shop.app.testing = True
    with pytest.raises(sa.exc.DataError):
        shop.request("change delay bad_read")


def test_failed_request_is_not_refused_later_in_a_lasting_application_context(shop):
    with shop.app.app_context():
        assert (shop.request("change delay abort"), shop.request("read")) == (409, 200)


def test_call_in_autocommit_mode_needs_no_commit(database_url, db):
    shop = Shop(database_url, db, has_extension=False)
    shop.session.configure(
        bind=sa.create_engine(dialect(database_url), poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
    )
    assert (shop.request("change delay"), shop.calls()) == (200, [1])


def test_call_may_leave_the_commit_to_an_outer_transaction(database_url, db):
    shop = Shop(database_url, db, has_extension=False)
    with shop.session.get_bind().begin() as connection:
        shop.session.registry.set(Session(connection))
        assert shop.request("change delay") == 200
    assert shop.calls() == [1]


def test_listener_of_the_requests_session_can_make_a_call(shop):
    shop.listen = lambda: sa.event.listen(shop.session(), "before_commit", lambda _: shop.delay())
    assert (shop.request("listen change commit"), shop.calls()) == (200, [2])


def test_commit_is_noticed_if_a_function_creates_the_sessions(database_url, db):
    engine = sa.create_engine(dialect(database_url), poolclass=sa.NullPool)
    shop = Shop(database_url, db, has_extension=False)
    shop.session = scoped_session(lambda: Session(engine))
    shop.refund = Consumer("shop", queues=["work"], database=shop.session).task(type="refund")(lambda label: None)
    assert (shop.request("change commit delay bad_update"), shop.calls()) == (500, [2])


def test_released_savepoint_is_no_commit(shop):
    shop.savepoint = lambda: shop.session.begin_nested().commit()
    assert (shop.request("read savepoint delay bad_update"), shop.calls()) == (500, [])


@pytest.mark.parametrize("steps", ["change", "bad_update! rollback"])
def test_hook_after_the_view_cannot_drop_its_call(shop, steps):
    @shop.app.after_request
    def after(response):
        shop.perform(steps)
        return response

    assert (shop.request("delay"), shop.calls()) == (200, [0])


def test_request_in_a_lasting_application_context_releases_its_call(shop):
    with shop.app.app_context():
        for count in 1, 2:
            shop.request("read delay")
            assert len(shop.calls()) == count


def test_call_outside_a_request_commits_at_once(shop):
    with shop.app.app_context():
        shop.perform("read delay")
        assert shop.calls() == [1]


def test_call_in_a_streamed_response_is_recorded(shop):
    @shop.app.get("/stream/")
    def stream():
        return flask.stream_with_context(shop.perform(steps) for steps in ["read delay"])

    assert shop.app.test_client().get("/stream/").text == ""
    assert shop.calls() == [1]


def test_streamed_response_that_drops_a_call_is_cut_off(shop):
    @shop.app.get("/stream/")
    def stream():
        return flask.stream_with_context(shop.perform(steps) for steps in ["change delay"])

    with pytest.raises(NoTransaction):
        shop.app.test_client().get("/stream/").get_data()


@pytest.mark.parametrize("steps", ["read", "change commit"])
def test_call_keeps_the_context_in_which_it_was_made(shop, db, steps):
    with shop.app.test_request_context():
        with context.bind(tenant="a"):
            shop.refund.delay("held")
        with context.bind(tenant="b"):
            shop.perform(steps)
    assert db.execute("SELECT headers ->> 'tenant' FROM outbox").fetchall() == [("a",)]


def test_invalid_call_is_refused_at_once(shop):
    with shop.app.test_request_context(), pytest.raises(InvalidEvent):
        shop.refund.delay("x" * 2_000_000)
