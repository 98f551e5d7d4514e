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
from tests.consumer.processing.application import ASYNC_DRIVERS, SYNC_DRIVERS, Application
from tests.support.bank import Bank, delivery
from tests.support.django_project import DjangoProject
from tests.support.probing import health
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
drivers = pytest.mark.parametrize("driver", [*SYNC_DRIVERS, *ASYNC_DRIVERS])


class Site(Bank):
    """A server on which the application logs in as ``shop``, and the worker as ``worker``."""

    def __init__(self, server):
        super().__init__(server.url)
        for role in ("shop", "worker"):
            self.connection.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'first-secret' IN ROLE postgres")
        rules = server.data_dir / "data" / "pg_hba.conf"
        rules.write_text("host all shop,worker 127.0.0.1/32 scram-sha-256\n" + rules.read_text())
        self.connection.execute("SELECT pg_reload_conf()")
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


@pytest.fixture
def site(own_postgres):
    server = own_postgres()
    with Site(server) as site:
        yield site


@pytest.fixture
def migrated(site):
    for branch in ("outbox", "consumer"):
        schemas.upgrade(site.url, branch)
    return site


def job_processor(site, app, function, *, transaction=False):
    consumer = Consumer("bank", queues=["bank"], database=app.database, retry=Retry(attempts=1))
    consumer.job("work", transaction=transaction)(app.adapted(function))
    return site.processor(consumer)


@drivers
def test_job_waits_while_the_login_is_rejected(migrated, driver):
    app = Application(migrated, driver, migrated.url_of("shop"), pool_pre_ping=True)
    processor = job_processor(migrated, app, lambda _job: app.add_note("ran"))
    migrated.set_password("shop", "second-secret")

    assert processor.process([delivery("work")]) == ["retry"]
    with pytest.raises(LoginRejected):
        processor.check_database()

    migrated.set_password("shop", "first-secret")
    processor.check_database()
    assert migrated.retry(processor) == ["applied"]
    assert migrated.notes == ["ran"]


@drivers
def test_rejection_is_found_while_an_old_connection_still_works(migrated, driver):
    def work(_job):
        with separate_transaction():
            app.add_note("ran")

    app = Application(migrated, driver, migrated.url_of("shop"))
    processor = job_processor(migrated, app, work, transaction=True)
    migrated.set_password("shop", "second-secret")

    assert processor.process([delivery("work")]) == ["retry"]
    with pytest.raises(LoginRejected):
        processor.check_database()


def test_rejection_of_another_login_is_the_jobs_own_failure(migrated):
    app = Application(migrated, "psycopg", migrated.url_of("shop"))
    other = migrated.url_of("shop").replace("first-secret", "wrong-secret")
    processor = job_processor(migrated, app, lambda _job: psycopg.connect(other))

    assert processor.process([delivery("work")]) == ["dead"]
    processor.check_database()


@pytest.mark.parametrize("change", ["PASSWORD 'second-secret'", "CONNECTION LIMIT 0"])
def test_restart_is_not_requested_unless_the_workers_own_login_works(migrated, change):
    app = Application(migrated, "psycopg", migrated.url_of("shop"))
    processor = job_processor(migrated, app, lambda _job: app.add_note("ran"))
    migrated.set_password("shop", "second-secret")
    assert processor.process([delivery("work")]) == ["retry"]

    migrated.connection.execute(f"ALTER ROLE worker {change}")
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
def test_only_a_rejected_login_stalls_the_worker(migrated, redis_url, prefix, caplog, driver):
    app = Application(migrated, driver, migrated.url_of("shop"))
    consumer = app.consumer()
    consumer.on("work")(app.adapted(lambda _event: None))
    settings = ConsumerSettings(
        database_url=migrated.url_of("worker"), redis_url=redis_url, key_prefix=prefix, backoff_max_seconds=0.05
    )
    attempts = []
    sqlalchemy.event.listen(app.engine, "do_connect", lambda *_: attempts.append(1))
    migrated.connection.execute("ALTER ROLE shop CONNECTION LIMIT 0")

    with running(Worker(consumer, settings)) as heartbeat:
        eventually(lambda: len(attempts) > 3)
        assert heartbeat.check("worker", 3600).why == "PostgreSQL is unavailable or rejected a statement"

        migrated.set_password("shop", "second-secret")
        eventually(lambda: heartbeat.check("worker", 3600).why == REASON)
        eventually(lambda: heartbeat.check("worker", 1).status == "stands still")

        migrated.connection.execute("ALTER ROLE shop CONNECTION LIMIT -1 PASSWORD 'first-secret'")
        eventually(lambda: heartbeat.check("worker", 3600).status == "ok")
    assert len([each for each in caplog.records if each.levelname == "ERROR" and REASON in each.getMessage()]) == 1


@pytest.mark.parametrize("pool", [False, {"timeout": 0.2}], ids=["plain", "pool"])
def test_django_job_waits_while_the_login_is_rejected(migrated, tmp_path, redis_url, prefix, pool):
    with DjangoProject(tmp_path, migrated.url, redis_url, prefix) as project:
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
            processor = Processor(consumer, engine({migrated.url!r}, "test"))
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

        eventually(asks_for_restart)
        worker.terminate()
        worker.wait(60)
        project.start("outbox_worker")
        eventually(lambda: project.effects() == ["ran", "ran"])
        assert site.column("SELECT count(*) FROM dead_letters") == [0]
