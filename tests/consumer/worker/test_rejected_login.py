"""A worker fails its liveness check if PostgreSQL rejects only the application's login, and counts no attempt."""

import threading
from contextlib import contextmanager

import psycopg
import pytest
import sqlalchemy

from consumer import Consumer, Retry, separate_transaction
from consumer.processing.failures.login import REASON, LoginRejected
from consumer.processing.processor import Processor
from consumer.settings import ConsumerSettings
from consumer.worker.loop import Worker
from outbox.embedded.system import random_free_port
from outbox.errors import DatabaseUnavailable
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from pytest_outbox import new_database, started
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application
from tests.support.bank import Bank, delivery
from tests.support.cached_postgres import CachedPostgres
from tests.support.django_project import DjangoProject
from tests.support.probing import health
from tests.support.versions import MATRIX_POSTGRES
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("rejected login")]
drivers = pytest.mark.parametrize("driver", [*SYNC_DRIVERS, *ASYNC_DRIVERS])


class Site(Bank):
    """A database to which the application logs in as ``shop``, and the worker as ``worker``."""

    def __init__(self, url):
        super().__init__(url)
        for role in ("shop", "worker"):  # an earlier test may have changed them
            self.connection.execute(f"ALTER ROLE {role} PASSWORD 'first-secret' CONNECTION LIMIT -1")
        eventually(self._asks_for_password)

    def _asks_for_password(self):
        with psycopg.connect(self.url_of("shop")) as connection:
            return connection.pgconn.used_password

    def url_of(self, role):
        return self.url.replace("postgres@", f"{role}:first-secret@")

    def set_password(self, role, password):
        self.connection.execute(f"ALTER ROLE {role} PASSWORD '{password}'")

    def disconnect_application(self):
        self.connection.execute("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'shop'")

    def processor(self, consumer):
        engine = connections.engine(self.url_of("worker"), "test")
        self.callback(engine.dispose)
        processor = Processor(consumer, engine)
        self.callback(processor.close)
        processor.check_database()
        return processor


@pytest.fixture(scope="module")
def server_url():
    """A server that asks the two roles for their passwords. Its template1 is migrated."""
    with started(CachedPostgres, settings={"fsync": "off"}, binaries=MATRIX_POSTGRES) as server:
        with psycopg.connect(server.url, autocommit=True) as connection:
            for role in ("shop", "worker"):
                connection.execute(f"CREATE ROLE {role} LOGIN IN ROLE postgres")
            rules = server.data_dir / "data" / "pg_hba.conf"
            rules.write_text("host all shop,worker 127.0.0.1/32 scram-sha-256\n" + rules.read_text())
            connection.execute("SELECT pg_reload_conf()")
        for branch in ("outbox", "consumer"):
            schemas.upgrade(f"{server.url.rpartition('/')[0]}/template1", branch)
        yield server.url


@pytest.fixture
def site(server_url):
    with new_database(server_url, template="template1") as url, Site(url) as site:
        yield site


def job_processor(site, app, function, *, transaction=False):
    consumer = Consumer("bank", queues=["bank"], database=app.database, retry=Retry(attempts=1))
    consumer.job("work", transaction=transaction)(app.adapted(function))
    return site.processor(consumer)


@drivers
def test_job_waits_while_the_login_is_rejected(site, driver):
    app = Application(site, driver, site.url_of("shop"), pool_pre_ping=True)
    processor = job_processor(site, app, lambda _job: app.add_note("ran"))
    site.set_password("shop", "second-secret")

    assert processor.process([delivery("work")]) == ["retry"]
    with pytest.raises(LoginRejected):
        processor.check_database()

    site.set_password("shop", "first-secret")
    processor.check_database()
    assert site.retry(processor) == ["applied"]
    assert site.notes == ["ran"]


@drivers
def test_rejection_is_found_while_an_old_connection_still_works(site, driver):
    def work(_job):
        with separate_transaction():
            app.add_note("ran")

    app = Application(site, driver, site.url_of("shop"))
    processor = job_processor(site, app, work, transaction=True)
    site.set_password("shop", "second-secret")

    assert processor.process([delivery("work")]) == ["retry"]
    with pytest.raises(LoginRejected):
        processor.check_database()


def test_rejection_of_another_login_is_the_jobs_own_failure(site):
    app = Application(site, "psycopg", site.url_of("shop"))
    other = site.url_of("shop").replace("first-secret", "wrong-secret")
    processor = job_processor(site, app, lambda _job: psycopg.connect(other))

    assert processor.process([delivery("work")]) == ["dead"]
    processor.check_database()


@pytest.mark.parametrize("change", ["PASSWORD 'second-secret'", "CONNECTION LIMIT 0"])
def test_restart_is_not_requested_unless_the_workers_own_login_works(site, change):
    app = Application(site, "psycopg", site.url_of("shop"))
    processor = job_processor(site, app, lambda _job: app.add_note("ran"))
    site.set_password("shop", "second-secret")
    assert processor.process([delivery("work")]) == ["retry"]

    site.connection.execute(f"ALTER ROLE worker {change}")
    with pytest.raises(DatabaseUnavailable) as raised:
        processor.check_database()
    assert not isinstance(raised.value, LoginRejected)


@contextmanager
def running(worker):
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield worker.heartbeats["worker-0"]
    finally:
        worker.stop()
        thread.join()


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_only_a_rejected_login_stalls_the_worker(site, redis_url, prefix, caplog, driver):
    app = Application(site, driver, site.url_of("shop"))
    consumer = app.consumer()
    consumer.on("work")(app.adapted(lambda _event: None))
    settings = ConsumerSettings(
        database_url=site.url_of("worker"), redis_url=redis_url, key_prefix=prefix, backoff_max_seconds=0.05
    )
    attempts = []
    sqlalchemy.event.listen(app.engine, "do_connect", lambda *_: attempts.append(1))
    site.connection.execute("ALTER ROLE shop CONNECTION LIMIT 0")

    with running(Worker(consumer, settings)) as heartbeat:
        eventually(lambda: len(attempts) > 3)
        assert heartbeat.check("worker", 3600).why == "PostgreSQL is unavailable or rejected a statement"

        site.set_password("shop", "second-secret")
        eventually(lambda: heartbeat.check("worker", 3600).why == REASON)
        eventually(lambda: heartbeat.check("worker", 1).status == "stands still")

        site.connection.execute("ALTER ROLE shop CONNECTION LIMIT -1 PASSWORD 'first-secret'")
        eventually(lambda: heartbeat.check("worker", 3600).status == "ok")
    assert len([each for each in caplog.records if each.levelname == "ERROR" and REASON in each.getMessage()]) == 1


@pytest.mark.parametrize("pool", [False, {"timeout": 0.2}], ids=["plain", "pool"])
def test_django_job_waits_while_the_login_is_rejected(site, tmp_path, redis_url, prefix, pool):
    with DjangoProject(tmp_path, site.url, redis_url, prefix) as project:
        options = {"user": "shop", "password": "outdated-secret", "pool": pool}
        project.configure(f"DATABASES['default']['OPTIONS'] |= {options}")
        shown = project.shell(f"""
            from consumer import Consumer, Retry
            from consumer.processing.failures.login import LoginRejected
            from consumer.processing.processor import Processor
            from outbox.postgres.connections import engine
            from tests.support.bank import delivery

            consumer = Consumer("bank", queues=["bank"], database="default", retry=Retry(attempts=1))
            consumer.job("work", transaction=False)(lambda job: write("ran"))
            processor = Processor(consumer, engine({site.url!r}, "test"))
            show(*processor.process([delivery("work")]))
            try:
                processor.check_database()
            except LoginRejected:
                show("rejected")
        """)
    assert shown == [["retry"], ["rejected"]]


@pytest.mark.parametrize("transaction", [True, False])
def test_django_task_runs_after_the_restart(site, tmp_path, redis_url, prefix, transaction):
    with DjangoProject(tmp_path, site.url, redis_url, prefix) as project:
        project.module("work", "@task\ndef note(): write('ran')")
        project.manage("migrate")
        port = random_free_port()
        project.environment |= {"PASSWORD": "first-secret"}
        project.configure(f"""
            import os
            DATABASES["default"]["OPTIONS"] |= {{"user": "shop", "password": os.environ["PASSWORD"]}}
            TASKS["default"]["OPTIONS"] = {{"RETRY": {{"attempts": 1, "first_seconds": 0.05}}}}
            TASKS["default"]["OPTIONS"]["TRANSACTION"] = {transaction}
            OUTBOX |= {{"DATABASE_URL": {site.url!r}, "CONSUMER_HTTP_PORT": {port}}}
            OUTBOX |= {{"CONSUMER_STANDSTILL_SECONDS": 1, "CONSUMER_BACKOFF_MAX_SECONDS": 0.1}}
        """)
        enqueue = "from shop.work import note; note.enqueue()"
        worker = project.start("outbox_worker")
        project.shell(enqueue)
        eventually(project.effects)
        eventually(lambda: site.column("SELECT 1 FROM processed_messages WHERE outcome = 'applied'"))

        site.set_password("shop", "second-secret")
        site.disconnect_application()
        project.environment["PASSWORD"] = "second-secret"
        project.shell(enqueue)

        def asks_for_restart():
            status, loops = health(port)
            return status == 503 and REASON in [loop["why"] for loop in loops.values()]

        eventually(asks_for_restart, poll_seconds=0.2)
        worker.terminate()
        worker.wait(60)
        project.start("outbox_worker")
        eventually(lambda: project.effects() == ["ran", "ran"])
        assert site.column("SELECT count(*) FROM dead_letters") == [0]
