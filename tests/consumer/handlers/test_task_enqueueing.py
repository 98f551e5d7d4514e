"""Enqueue tasks in autocommit mode, with `delay` and eagerly, and use the options of a call."""

import asyncio
import uuid
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import flask
import flask_sqlalchemy
import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from consumer import Consumer, Retry, current_job
from consumer.testing import eager
from outbox import InvalidEvent, Job, NoTransaction, SchemaError, SettingsError
from outbox.postgres import schema
from outbox.testing import capture
from tests.support.drivers import EVERY_KIND, SQLITE, dialect, opened, run_on
from tests.support.proxy import Proxy, port_of, through
from tests.support.waiting import eventually

SOON = Retry(attempts=3, first_seconds=0.001, longest_seconds=0.001)


def mail_task(database=None, **options):
    def mail(number: int): ...

    return Consumer("app", queues=["work", "slow"], database=database).task(**options)(mail)


@pytest.fixture
def db(database_url):
    with psycopg.connect(database_url, autocommit=True) as connection:
        yield connection


def count(db, table="outbox"):
    return db.execute(f"SELECT count(*) FROM {table}").fetchone()[0]  # noqa: S608 - constant names


async def enqueue(task, doing):
    return await task.enqueue_async(doing.handle, 1) if doing.is_async else task.enqueue(doing.handle, 1)


@pytest.mark.parametrize("kind", EVERY_KIND)
def test_call_commits_alone_in_autocommit_mode(kind, database_url, db):
    async def scenario(doing):
        await enqueue(mail_task(), doing)
        job_id = await enqueue(mail_task().using(unique="50% :é'", expires=timedelta(hours=1)), doing)
        assert count(db) == 2
        rows = db.execute(
            "SELECT consumer, type, key, job_id, expires_at > now() FROM consumer_unique_calls"
        ).fetchall()
        assert rows == [("app", "mail", "50% :é'", job_id, True)]
        with pytest.raises(NoTransaction):
            await doing.record(Job(queue="work", type="mail", payload={}))

    run_on(kind, database_url, scenario, autocommit=True)


@pytest.mark.parametrize("kind", EVERY_KIND)
def test_unique_call_is_part_of_the_transaction(kind, database_url, db):
    async def scenario(doing):
        for end, rows in (doing.rollback, 0), (doing.commit, 1):
            await enqueue(mail_task().using(unique=7), doing)
            await end()
            assert (count(db), count(db, "consumer_unique_calls")) == (rows, rows)

    run_on(kind, database_url, scenario)


@pytest.mark.parametrize("kind", SQLITE)
def test_unique_call_on_sqlite_is_captured_like_any_job(kind):
    async def scenario(doing):
        with capture() as captured:
            job_id = await enqueue(mail_task().using(unique="a"), doing)
            await doing.commit()
        assert [job.id for job in captured] == [job_id]

    run_on(kind, "sqlite://", scenario)


@pytest.mark.long
def test_unique_call_uses_the_configured_schemas(database_url, db, monkeypatch):
    task = mail_task().using(unique="a")
    monkeypatch.setenv("CONSUMER_SCHEMA", "ledger")
    with pytest.raises(SchemaError, match="consumer migrate"):
        task.enqueue(db, 1)
    assert count(db) == 0
    schema.upgrade(database_url, "consumer", schema="ledger")
    schema.upgrade(database_url, "outbox", schema="tenant")
    engine = sa.create_engine(dialect(database_url), poolclass=sa.NullPool)
    with engine.execution_options(schema_translate_map={"public": "tenant"}).begin() as connection:
        task.enqueue(connection, 1)
    monkeypatch.delenv("CONSUMER_SCHEMA")
    with opened("django", database_url, autocommit=True):
        from django.conf import settings

        settings.OUTBOX = {"OUTBOX_SCHEMA": "tenant", "CONSUMER_SCHEMA": "ledger"}
        mail_task("own").using(unique="a").delay(1)
    assert [count(db, table) for table in ("outbox", "tenant.outbox", "ledger.consumer_unique_calls")] == [0, 2, 2]


def test_delay_follows_the_atomic_blocks_of_django(database_url, db):
    from django.db import transaction

    task = mail_task("own")
    with opened("django", database_url, autocommit=True), capture() as captured:
        alone = task.delay(1)
        with transaction.atomic("own"):
            task.delay(2)
            transaction.set_rollback(True, "own")
        with transaction.atomic("own"):
            transaction.on_commit(lambda: task.delay(4), "own")
            task.delay(3)
            assert db.execute("SELECT event_id FROM outbox").fetchall() == [(alone,)]
    assert ([job.payload["number"] for job in captured], count(db)) == ([1, 3, 4], 3)


@pytest.fixture
def site(database_url):
    app, extension = flask.Flask("site"), flask_sqlalchemy.SQLAlchemy()
    app.config["SQLALCHEMY_DATABASE_URI"] = dialect(database_url)
    extension.init_app(app)

    class User(extension.Model):
        id = sa.Column(sa.Integer, primary_key=True)

    with app.app_context():
        extension.create_all()
    yield app, extension, User
    with app.app_context():
        extension.engine.dispose()


def test_delay_after_a_commit_survives_the_teardown(site, db):
    app, extension, User = site
    task = mail_task(extension)
    with app.app_context():
        task.delay(0)
        extension.session.add(user := User())
        extension.session.commit()
        task.delay(user.id)  # reading the expired attribute begins a transaction
        assert not sa.inspect(user).expired
    assert count(db) == 2


@pytest.mark.parametrize("change", ["add", "statement", "begin"])
def test_delay_joins_a_transaction_that_awaits_a_commit(site, db, change):
    app, extension, User = site
    for end, jobs in ("rollback", 0), ("commit", 1):
        with app.app_context():
            session = extension.session()
            if change == "add":
                session.add(User())
            elif change == "statement":
                session.execute(sa.insert(User))
            else:
                session.begin()
            mail_task(extension).delay(1)
            assert count(db) == 0
            getattr(session, end)()
        assert count(db) == jobs


@pytest.mark.long
def test_async_task_without_a_transaction_may_call_delay(database_url, outbox_run):
    engine = sa.create_engine(dialect(database_url), pool_size=1, max_overflow=0, pool_timeout=0)
    app, ran = Consumer("app", queues=["work"], database=scoped_session(sessionmaker(engine))), []
    child = app.task(type="child", transaction=False)(lambda: ran.append(1))

    @app.task(transaction=False)
    async def parent():
        child.delay()

    parent.delay()
    eventually(lambda: (outbox_run(app), ran)[1], 10)
    engine.dispose()


@pytest.mark.long
def test_delay_whose_commit_reply_is_lost_runs_once(database_url, db, outbox_run):
    ran = []
    with Proxy(port_of(database_url)) as proxy:
        engine = sa.create_engine(dialect(through(proxy, database_url)))
        app = Consumer("app", queues=["work"], database=scoped_session(sessionmaker(engine)))
        mail = app.task(type="mail", transaction=False)(lambda number: ran.append(number))
        proxy.cut_at(b"COMMIT", lambda count: "after" if count == 1 else None)
        job_id = mail.delay(1)
        assert db.execute("SELECT event_id FROM outbox").fetchall() == [(job_id,), (job_id,)]
        outbox_run(app)
        engine.dispose()
    assert ran == [1]


@pytest.mark.long
def test_headers_reach_the_wrapper_and_the_task(db, outbox_run):
    app, seen = Consumer("app", queues=["work"]), []

    @app.around
    def select_tenant(job, session):
        seen.append(job.headers["tenant"])
        yield

    task = app.task(type="note")(lambda: seen.append(current_job().headers["request"]))
    task.using(headers={"tenant": "a", "request": "1"}).using(headers={"request": "2"}, unique="key").enqueue(db)
    eventually(lambda: (outbox_run(app), seen)[1])
    assert seen == ["a", "2"]


@pytest.mark.parametrize("headers", [{"taskunique": "a"}, {"priority": "high"}, {"tenant": 7}, {"X-Tenant": "a"}, "a"])
def test_invalid_header_is_named(headers):
    with pytest.raises(InvalidEvent, match="headers"):
        mail_task().using(headers=headers).job(1)


def test_delay_after_a_failed_statement_commits_alone(site, db):
    app, extension, _ = site
    with app.app_context():
        with pytest.raises(sa.exc.DataError):
            extension.session.execute(sa.text("SELECT 1 / 0"))
        mail_task(extension).delay(1)
    assert count(db) == 1


@pytest.mark.parametrize("is_flushed", [False, True])
def test_delay_follows_the_changes_to_another_bind(site, database_url, db, is_flushed):
    _, _, User = site
    default, other = (sa.create_engine(dialect(database_url), poolclass=sa.NullPool) for _ in range(2))
    scoped = scoped_session(sessionmaker(default, binds={User: other}))
    scoped.add(User())
    if is_flushed:
        scoped.flush()
    mail_task(scoped).delay(1)
    assert scoped.scalar(sa.text("SELECT count(*) FROM outbox"), bind_arguments={"bind": other}) == 1
    scoped.rollback()
    assert count(db) == 0


def test_eager_call_follows_its_session_and_has_another(site, db):
    app, extension, User = site
    session, seen = extension.session, []

    @Consumer("app", queues=["work"], database=extension).task
    def note(label: str):
        seen.append((label, session.query(User).count()))
        session.commit()

    with eager(), app.app_context():
        for end in "rollback", "commit":
            session.add(User())
            note.delay(end)
            getattr(session, end)()
        note.enqueue(session, "enqueued")
        sa.event.listen(session(), "after_commit", lambda _: note.delay("hook"), once=True)
        session.commit()
    assert sorted(seen) == [("commit", 1), ("enqueued", 1), ("hook", 1)]
    assert count(db) == 0


def test_delay_in_an_after_commit_hook_commits_alone(site, db):
    app, extension, User = site
    sa.event.listen(extension.session, "after_commit", lambda _: mail_task(extension).delay(1))
    with app.app_context():
        extension.session.add(User())
        extension.session.commit()
    assert count(db) == 1


@pytest.mark.long
@pytest.mark.parametrize(("transaction", "followers"), [(True, [2]), (False, [1, 2])])
@pytest.mark.parametrize("before", [None, "SELECT 1", "CREATE TABLE IF NOT EXISTS written ()"])
def test_delay_in_a_task_follows_the_transaction_of_its_job(database_url, outbox_run, transaction, followers, before):
    engine = sa.create_engine(dialect(database_url))
    scoped, followed = scoped_session(sessionmaker(engine)), []
    app = Consumer("app", queues=["work"], database=scoped, retry=SOON)
    follow = app.task(type="follow")(lambda attempt: followed.append(attempt))

    @app.task(transaction=transaction)
    def first():
        if before:
            scoped.execute(sa.text(before))
        follow.delay(attempt := current_job().attempt)
        if before and before.startswith("CREATE"):
            scoped.commit()
        if attempt == 1:
            raise ValueError

    first.delay()
    eventually(lambda: (outbox_run(app), 2 in followed)[1])
    assert sorted(followed) == followers
    engine.dispose()


@pytest.mark.parametrize("database", [None, sessionmaker()])
def test_delay_without_a_current_connection_shows_the_right_call(database):
    with eager(), pytest.raises(SettingsError, match=r"mail\.enqueue\(session, …\)"):
        mail_task(database).delay(1)


def test_eager_calls_run_at_once_with_decoded_arguments():
    app, calls = Consumer("app", queues=["work"], database="default"), []

    @app.task
    def blocking(amounts: list[Decimal]):
        calls.append((amounts, current_job().id, current_job().attempt))
        return 1 / len(amounts)

    @app.task
    async def waiting(amounts: list[Decimal]):
        await asyncio.sleep(0)
        calls.append((amounts, current_job().id, current_job().attempt))
        return 1 / len(amounts)

    async def delay_on_a_loop(task, amounts):
        return task.delay(amounts)

    ways = [
        lambda task, amounts: task.using(unique="a", run_at=timedelta(days=1)).delay(amounts),
        lambda task, amounts: task.enqueue(None, amounts),
        lambda task, amounts: asyncio.run(task.enqueue_async(None, amounts)),
        lambda task, amounts: asyncio.run(delay_on_a_loop(task, amounts)),
    ]
    with eager():
        for task, call in [(task, way) for task in (blocking, waiting) for way in ways]:
            job_id = call(task, (Decimal("1.50"),))
            assert calls.pop() == ([Decimal("1.50")], job_id, 1)
            with pytest.raises(ZeroDivisionError):
                call(task, [])
            with pytest.raises(InvalidEvent):
                call(task, [object()])
    with pytest.raises(TypeError):
        blocking.enqueue(None, [])


@pytest.mark.long
@pytest.mark.parametrize("transaction", [True, False])
def test_current_job_is_that_of_the_running_task(db, outbox_run, transaction):
    app, seen = Consumer("app", queues=["work", "slow"], retry=SOON), []
    direct = app.task(type="direct")(lambda: current_job())

    def note():
        job = current_job()
        seen.append((job.id, job.topic, job.attempt, direct()))
        if job.attempt == 1:
            raise ValueError

    async def note_async():
        note()

    for function in note, note_async:
        job_id = app.task(transaction=transaction)(function).using(queue="slow").enqueue(db)
        eventually(lambda: (outbox_run(app), len(seen) == 2)[1])
        assert seen == [(job_id, "queue/slow", 1, None), (job_id, "queue/slow", 2, None)]
        seen.clear()
    assert direct() is None


@pytest.mark.long
def test_only_chosen_errors_are_retried(db, outbox_run):
    app = Consumer("app", queues=["work"])

    @app.task(retry=Retry(attempts=3, first_seconds=0.001, longest_seconds=0.001, only_on=(OSError,)))
    def fetch(is_chosen: bool):
        raise ConnectionError if is_chosen else ValueError

    fetch.enqueue(db, True)
    fetch.enqueue(db, False)
    eventually(lambda: (outbox_run(app), count(db, "dead_letters") == 2)[1])
    letters = db.execute("SELECT error_class, attempts FROM dead_letters ORDER BY 1").fetchall()
    assert letters == [("ConnectionError", 3), ("ValueError", 1)]


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"unique": ""}, "unique"),
        ({"unique": 1.5}, "unique"),
        ({"unique": "k" * 201}, "unique"),
        ({"expires": 60}, "expires"),
        ({"expires": datetime(2030, 1, 1)}, "expires"),
        ({"expires": datetime(2030, 1, 1, tzinfo=UTC), "run_at": datetime(2030, 1, 1, tzinfo=UTC)}, "expires"),
        ({"expires": timedelta(1), "run_at": 60}, "run_at"),
    ],
)
def test_invalid_option_is_named(options, field):
    with pytest.raises(InvalidEvent) as raised:
        mail_task().using(**options).enqueue(Session(), 1)
    assert raised.value.field == field


def test_options_that_cannot_work_are_refused():
    with pytest.raises(InvalidEvent, match="unique"):
        mail_task().using(unique=uuid.uuid4()).job(1)
    with pytest.raises(SettingsError, match="work, slow"):
        mail_task().using(queue="other")
