"""How a worker runs Django's tasks: with and without a transaction, and when its connections fail."""

from __future__ import annotations

from urllib.parse import urlsplit

import psutil
import pytest
import redis
from psycopg.conninfo import conninfo_to_dict

from tests.support.django_project import DjangoProject
from tests.support.encodings import encoded_database
from tests.support.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

both_modes = pytest.mark.parametrize("transaction", [True, False], ids=["transaction", "autocommit"])
#: For behavior that both modes share. CI runs the mode that the guide recommends.
either_mode = pytest.mark.parametrize(
    "transaction", [pytest.param(True, marks=pytest.mark.extended), False], ids=["transaction", "autocommit"]
)
_OUTCOME = """
def outcome(result):
    result = finished(result)
    show(result.status, result.attempts, [error.exception_class_path.split(".")[-1] for error in result.errors])
"""


@pytest.fixture
def database_template(django_template):
    return django_template


def _start(project, tasks, *arguments, **options):
    project.configure(f"TASKS['default']['OPTIONS'] |= {options!r}")
    project.module("work", tasks)
    return project.start("outbox_worker", *arguments)


def _outcomes(project, *calls):
    """Enqueue the calls one after another, and return the status, attempts and error classes of each."""
    return project.shell("from shop.work import *\n" + _OUTCOME + "\n".join(f"outcome({call})" for call in calls))


def _is_running(pid):
    """A killed process stays a zombie if its event loop has closed first."""
    try:
        return psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _use_port(project, port):
    project.configure(f"DATABASES['default']['OPTIONS']['port'] = {port}")


@either_mode
@pytest.mark.any_django
def test_one_task_can_have_its_own_options(project, transaction):
    tasks = """
        @task
        def usual():
            write("usual")
            raise KeyError

        @task
        def special():
            write("special")
            raise KeyError
    """
    own = {"shop.work.special": {"TRANSACTION": not transaction, "RETRY": {"attempts": 1}}}
    _start(project, tasks, TRANSACTION=transaction, TASKS=own)
    assert _outcomes(project, "usual.enqueue()", "special.enqueue()") == [
        ["FAILED", 3, ["KeyError"] * 3],
        ["FAILED", 1, ["KeyError"]],
    ]
    assert project.effects() == (["special"] if transaction else ["usual"] * 3)


@either_mode
@pytest.mark.any_django
def test_error_with_a_character_that_the_database_lacks(tmp_path, postgres_url, redis_url, prefix, transaction):
    tasks = "@task\ndef fail(): raise ValueError(chr(0x65E5))"
    with encoded_database(postgres_url, "LATIN1") as url, DjangoProject(tmp_path, url, redis_url, prefix) as project:
        project.manage("migrate")
        _start(project, tasks, TRANSACTION=transaction)
        assert _outcomes(project, "fail.enqueue()") == [["FAILED", 3, ["ValueError"] * 3]]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"TRANSACTION": "no"}, "TRANSACTION must be True or False"),
        ({"TASKS": {"shop.work.absent": {}}}, "'shop.work.absent', which is not a task"),
        ({"TASKS": {"shop.work.note": False}}, "must be a dictionary"),
        ({"TASKS": {"shop.work.note": {"ATOMIC": False}}}, "not ATOMIC"),
    ],
)
@pytest.mark.any_django
def test_check_names_an_invalid_option(project, options, message):
    project.module("work", "@task\ndef note(): ...")
    project.configure(f"TASKS['default']['OPTIONS'] |= {options!r}")
    assert message in project.manage("check", check=False).stderr


_LOCKING = """
    import asyncio, threading
    from concurrent.futures import ThreadPoolExecutor
    from django.db import connections

    def update(alias="default"):
        connections[alias].cursor().execute("UPDATE effects SET key = key || '+'")

    @task
    def in_thread():
        update()
        thread = threading.Thread(target=update)
        thread.start()
        thread.join()

    @task
    def in_context():
        update()
        asyncio.run(asyncio.to_thread(update))

    @task
    def on_alias():
        update()
        update("other")

    @task
    def slow(waits_for_thread):
        update()
        open("locked", "w").close()
        blocked = "SELECT FROM pg_locks WHERE waitstart < clock_timestamp() - interval '4.5 s'"
        while not connection.cursor().execute(blocked).rowcount:
            threading.Event().wait(0.1) if waits_for_thread else time.sleep(0.1)

    @task
    def behind_slow(uses_thread):
        while not os.path.exists("locked"):
            time.sleep(0.02)
        with ThreadPoolExecutor() as pool:
            pool.submit(update).result() if uses_thread else update()
"""


@pytest.mark.any_django
def test_task_that_waits_for_its_own_lock_fails_with_the_cause(project):
    project.configure("DATABASES['other'] = DATABASES['default']")
    project.sql("INSERT INTO effects VALUES ('')")
    _start(project, _LOCKING, "--concurrency=2", RETRY={"attempts": 1})
    assert _outcomes(project, "in_context.enqueue()", "on_alias.enqueue()") == [["FAILED", 1, ["HandlerMisuse"]]] * 2
    assert project.effects() == [""]
    assert project.sql("SELECT count(*) FROM dead_letters WHERE error LIKE '%own transaction%'") == [(2,)]


@pytest.mark.parametrize(("name", "pooled"), [("in_thread", False), ("on_alias", True)], ids=["thread", "pooled"])
@pytest.mark.any_django
def test_wait_that_may_be_for_its_own_lock_is_only_logged(project, own_bouncer, name, pooled):
    if pooled:
        _use_port(project, own_bouncer(project.database_url, pool_size=10).port)
    project.configure("DATABASES['other'] = DATABASES['default']")
    project.sql("INSERT INTO effects VALUES ('')")
    worker = _start(project, _LOCKING, RETRY={"attempts": 1})
    [[job]] = project.shell(f"from shop.work import *; show({name}.enqueue().id)")
    eventually(lambda: "waits for a lock" in project.log.read_text())
    [warning] = [line for line in project.log.read_text().splitlines() if "waits for a lock" in line]
    assert project.sql("SELECT 1 FROM dead_letters") == []
    worker.terminate()
    cancel = """
        SELECT pg_cancel_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event = 'transactionid'
    """
    assert project.sql(cancel) == [(True,)]
    assert f"shop.work.{name} {job}" in warning


def test_sql_on_another_alias_is_unchanged(project):
    project.configure("DATABASES['other'] = DATABASES['default']")
    tasks = """
        from django.db import connections

        @task
        def report():
            def note(execute, sql, *arguments):
                write(sql)
                return execute(sql, *arguments)

            with connections["other"].execute_wrapper(note), connections["other"].cursor() as cursor:
                write(cursor.execute("SELECT current_query()").fetchone()[0])
    """
    _start(project, tasks)
    _outcomes(project, "report.enqueue()")
    assert project.effects() == ["SELECT current_query()"] * 2


@pytest.mark.parametrize("uses_thread", [True, False])
@pytest.mark.any_django
def test_waiting_for_another_task_fails_neither(project, uses_thread):
    project.configure("TASKS['default']['QUEUES'] = ['default', 'other']")
    project.sql("INSERT INTO effects VALUES ('')")
    _start(project, _LOCKING, TASKS={"shop.work.behind_slow": {"TRANSACTION": False}})
    calls = f"slow.enqueue({not uses_thread}), behind_slow.using(queue_name='other').enqueue({uses_thread})"
    code = f"[*map(outcome, ({calls}))]"
    assert project.shell("from shop.work import *\n" + _OUTCOME + code) == [["SUCCESSFUL", 1, []]] * 2
    assert project.effects() == ["++"]


@pytest.mark.any_django
def test_consumer_task_that_waits_for_its_own_lock_fails_too(project):
    project.sql("INSERT INTO effects VALUES ('')")
    project.module(
        "tasks",
        """
        from consumer import Consumer, Retry
        from shop import work
        app = Consumer("app", queues=["app"], database="default", retry=Retry(attempts=1))
        in_context = app.task(work.in_context.func)
        """,
    )
    _start(project, _LOCKING, "app")
    project.shell("from shop.tasks import in_context; in_context.delay()")
    eventually(lambda: project.sql("SELECT 1 FROM dead_letters WHERE error LIKE '%own transaction%'"))


@pytest.mark.any_django
def test_second_delivery_of_a_running_task_is_no_attempt(tmp_path, database_url, own_valkey):
    tasks = """
        @task
        def wait():
            open("started", "w").close()
            while not os.path.exists("go"):
                time.sleep(0.01)
    """
    server = own_valkey()
    with DjangoProject(tmp_path, database_url, server.url, "") as project:
        _start(project, tasks, "--processes=2")
        [[result_id]] = project.shell("from shop.work import wait; show(wait.enqueue().id)")
        eventually((project.folder / "started").exists)
        with redis.Redis.from_url(server.url) as client:
            client.flushall()
        eventually(lambda: "ledger_held" in project.log.read_text())
        (project.folder / "go").touch()
        _outcomes(project, f"wait.get_result({result_id!r})")
        eventually(lambda: project.sql("SELECT count(*) FROM outbox_consumer_taskattempt") == [(1,)])


@both_modes
def test_receiver_hears_of_each_task_before_the_next_starts(project, transaction):
    tasks = """
        @task
        def note(number):
            write(f"task {number}")

        def remember(task_result, **_):
            write(f"signal {task_result.args[0]}")

        importlib.import_module(framework.__name__ + ".signals").task_finished.connect(remember)
    """
    _start(project, tasks, TRANSACTION=transaction)
    project.shell("from shop.work import note\nwith transaction.atomic(): [*map(note.enqueue, range(20))]")
    eventually(lambda: len(project.effects()) == 40)
    assert [key.split()[0] for (key,) in project.sql("SELECT key FROM effects")] == ["task", "signal"] * 20


@pytest.mark.any_django
def test_transaction_that_the_server_ends_for_idling_uses_an_attempt(project):
    tasks = """
        @task
        def idle(then):
            with open("calls", "a") as file:
                print(then, file=file)
            cursor = connection.cursor()
            cursor.execute("SELECT pg_backend_pid(), set_config('idle_in_transaction_session_timeout', '1s', false)")
            alive = f"SELECT FROM pg_stat_activity WHERE pid = {cursor.fetchone()[0]}"
            outside = connection.get_new_connection(connection.get_connection_params())
            outside.autocommit = True
            while outside.execute(alive).rowcount:
                time.sleep(0.01)
            if then == "write":
                write(then)
            elif then == "atomic":
                with transaction.atomic():
                    write(then)
    """
    _start(project, tasks, RETRY={"attempts": 1})
    endings = ["write", "atomic", "return"]
    results = _outcomes(project, *(f"idle.enqueue({then!r})" for then in endings))
    assert [result[:2] for result in results] == [["FAILED", 1]] * 3
    assert (project.folder / "calls").read_text().split() == endings


@both_modes
@pytest.mark.any_django
def test_more_tasks_than_pooled_connections_take_turns(project, own_bouncer, transaction):
    _use_port(project, own_bouncer(project.database_url, pool_size=3).port)
    tasks = """
        @task(takes_context=True)
        def second_time(context):
            write(str(context.attempt))
            connection.cursor().execute("SELECT pg_sleep(0.02)")
            assert context.attempt == 2
    """
    _start(project, tasks, "--concurrency=8", TRANSACTION=transaction)
    code = "[*map(outcome, [second_time.enqueue() for _ in range(30)])]"
    results = project.shell("from shop.work import *\n" + _OUTCOME + code)
    assert results == [["SUCCESSFUL", 2, ["AssertionError"]]] * 30
    assert project.effects() == ([] if transaction else ["1"] * 30) + ["2"] * 30


@both_modes
@pytest.mark.parametrize("when", [pytest.param("before", marks=pytest.mark.extended), "after"])
@pytest.mark.any_django
def test_lost_request_or_reply_of_the_bookkeeping_is_no_attempt(project, transaction, when):
    server = conninfo_to_dict(project.database_url)
    with Proxy(int(server["port"]), server["host"]) as proxy:
        _use_port(project, proxy.port)
        project.configure("OUTBOX['CONSUMER_PREPARE_THRESHOLD'] = 'never'")
        worker = _start(project, "@task\ndef note(key): write(key)", TRANSACTION=transaction, RETRY={"attempts": 1})
        statements = ["LEFT JOIN outbox_consumer_taskattempt", "INTO outbox_consumer_taskattempt", "SET finished_at"]
        calls = []
        for cuts, statement in enumerate(statements, 1):
            proxy.cut_at(statement.encode(), lambda count: when if count == 1 else None)
            [[result_id]] = project.shell(f"from shop.work import note; show(finished(note.enqueue('{cuts}')).id)")
            calls.append(f"note.get_result({result_id!r})")
            assert proxy.cuts == cuts
        # After a commit in doubt, the worker starts the call again, finds it done and deletes that start. It takes
        # the next job only then.
        _outcomes(project, "note.enqueue('4')")
        # The last statement shares its request with COMMIT. If that is lost, so are the task's writes.
        last_attempts = 2 if transaction and when == "before" else 1
        assert _outcomes(project, *calls) == [["SUCCESSFUL", attempts, []] for attempts in (1, 1, last_attempts)]
        worker.terminate()
        worker.wait(60)
    assert project.effects() == ["1", "2", "3", "4"]


@both_modes
@pytest.mark.any_django
def test_refused_bookkeeping_is_no_attempt(project, transaction):
    _start(project, "@task\ndef note(): write('ran')", TRANSACTION=transaction, RETRY={"attempts": 1})
    project.sql("""
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE too_many_connections; END$$;
        CREATE TRIGGER refuse BEFORE INSERT ON outbox_consumer_taskattempt EXECUTE FUNCTION refuse()
    """)
    [[result_id]] = project.shell("from shop.work import note; show(note.enqueue().id)")
    eventually(lambda: "TooManyConnections" in project.log.read_text())
    project.sql("DROP TRIGGER refuse ON outbox_consumer_taskattempt")
    assert _outcomes(project, f"note.get_result({result_id!r})") == [["SUCCESSFUL", 1, []]]


@pytest.mark.any_django
def test_task_without_a_transaction_runs_again_after_a_crash_and_redis_data_loss(tmp_path, database_url, own_valkey):
    tasks = """
        @task(takes_context=True)
        def crash(context):
            write(str(context.attempt))
            while not os.path.exists("lost"):
                time.sleep(0.01)
            if context.attempt == 1:
                os._exit(9)
    """
    server = own_valkey()
    with DjangoProject(tmp_path, database_url, server.url, "") as project:
        _start(project, tasks, "--processes=2", TRANSACTION=False)
        [[result_id]] = project.shell("from shop.work import crash; show(crash.enqueue().id)")
        eventually(lambda: project.effects() == ["1"])
        with redis.Redis.from_url(server.url) as client:
            client.flushall()
        (project.folder / "lost").touch()
        assert _outcomes(project, f"crash.get_result({result_id!r})")[0][0] == "SUCCESSFUL"
        assert project.effects()[:2] == ["1", "2"]


@either_mode
def test_time_limit_cancels_an_async_task(project, transaction):
    tasks = """
        import asyncio

        @task
        async def nap(seconds):
            await asyncio.sleep(seconds)
    """
    worker = _start(project, tasks, TRANSACTION=transaction, RETRY={"attempts": 1}, TIMEOUT_SECONDS=1)
    assert _outcomes(project, "nap.enqueue(600)", "nap.enqueue(0)") == [
        ["FAILED", 1, ["HandlerTimeout"]],
        ["SUCCESSFUL", 1, []],
    ]
    assert worker.poll() is None


@either_mode
def test_time_limit_kills_the_processes_of_an_async_task(project, transaction):
    tasks = """
        import asyncio, subprocess

        @task
        async def convert():
            command = ["sh", "-c", "echo $$ >> processes; exec sleep 600"]
            process = await asyncio.create_subprocess_exec(*command)
            await asyncio.gather(process.wait(), asyncio.to_thread(subprocess.run, command), asyncio.sleep(600))
    """
    worker = _start(project, tasks, TRANSACTION=transaction, RETRY={"attempts": 1}, TIMEOUT_SECONDS=2)
    assert _outcomes(project, "convert.enqueue()") == [["FAILED", 1, ["HandlerTimeout"]]]
    processes = (project.folder / "processes").read_text().split()
    assert len(processes) == 2
    eventually(lambda: not any(map(_is_running, processes)))
    assert worker.poll() is None


def test_error_is_located_in_the_task(project):
    _start(project, "@task\ndef divide(): connection.cursor().execute('SELECT 1 / 0')", RETRY={"attempts": 1})
    _outcomes(project, "divide.enqueue()")
    [(error,)] = project.sql("SELECT error FROM dead_letters")
    assert " in divide" in error.splitlines()[0]


@either_mode
@pytest.mark.any_django
def test_task_that_an_old_worker_cannot_import_waits_for_a_new_one(project, transaction):
    old = _start(project, "@task\ndef existing(): ...", TRANSACTION=transaction, RETRY={"attempts": 1})
    _outcomes(project, "existing.enqueue()")
    project.write("apps/shop/work.py", "@task\ndef added(): write('added')")
    [[result_id]] = project.shell("from shop.work import added; show(added.enqueue().id)")
    eventually(lambda: project.sql("SELECT reason FROM message_failures") == [("no_handler",)])
    old.terminate()
    old.wait(60)
    project.start("outbox_worker")
    assert _outcomes(project, f"added.get_result({result_id!r})") == [["SUCCESSFUL", 1, []]]


@both_modes
def test_receiver_sees_the_exception_and_its_writes_commit(project, transaction):
    tasks = """
        import sys

        @task
        def broken():
            raise LookupError

        @task(takes_context=True)
        def given_up(context):
            from consumer import RetryLater
            raise RetryLater(3600)

        def remember(task_result, **_):
            task_result.refresh()
            write(f"{task_result.status} {sys.exc_info()[0].__name__}")

        importlib.import_module(framework.__name__ + ".signals").task_finished.connect(remember)
    """
    _start(project, tasks, TRANSACTION=transaction)
    [[_, waiting]] = project.shell("from shop.work import *; show(broken.enqueue().id, given_up.enqueue().id)")
    eventually(lambda: project.effects() == ["FAILED LookupError"])
    project.forward("consumer", "give-up", "tasks.default", "--id", waiting, "--yes")
    eventually(lambda: project.effects() == ["FAILED LookupError", "FAILED OutboxError"])


@either_mode
@pytest.mark.parametrize("database_template", ["template0"])
@pytest.mark.any_django
def test_worker_assumes_the_role_of_the_alias(project, transaction):
    owner = urlsplit(project.database_url).path[1:]
    project.sql(f"""
        CREATE ROLE "{owner} owner";
        CREATE ROLE {owner} LOGIN NOINHERIT PASSWORD 'secret' IN ROLE "{owner} owner";
        GRANT ALL ON SCHEMA public TO "{owner} owner";
        GRANT ALL ON effects TO "{owner} owner"
    """)
    project.callback(project.sql, f'DROP OWNED BY "{owner} owner"; DROP ROLE {owner}, "{owner} owner"')
    login = {"user": owner, "password": "secret", "assume_role": f"{owner} owner"}
    project.configure(f"DATABASES['default']['OPTIONS'] |= {login!r}")
    project.manage("migrate")
    _start(project, "@task\ndef note(): write('ran')", TRANSACTION=transaction)
    assert _outcomes(project, "note.enqueue()") == [["SUCCESSFUL", 1, []]]


@pytest.mark.any_django
def test_pooler_that_refuses_the_role_option_still_works(project, own_bouncer):
    _use_port(project, own_bouncer(project.database_url, pool_mode="session", pool_size=20).port)
    project.configure(f"DATABASES['default']['OPTIONS']['assume_role'] = {project.sql('SELECT user')[0][0]!r}")
    project.manage("migrate")
    assert project.forward("outbox", "queues", check=False).returncode == 0


_ROUTER = """
    class Router:
        def db_for_write(self, model, **hints):
            return "tasks" if model._meta.app_label == "outbox_consumer" else None
        def db_for_read(self, model, **hints):
            return "missing replica"
        def allow_relation(self, *objects, **hints):
            return False
        def allow_migrate(self, db, app_label, **hints):
            return (db == "tasks") == (app_label == "outbox_consumer")
    DATABASE_ROUTERS = [Router()]
"""


@pytest.mark.parametrize("database_template", ["template0"])
def test_tasks_are_stored_where_the_routers_put_them(project, empty_databases):
    project.configure(_ROUTER)
    project.configure("DATABASES['tasks'] = DATABASES['default']")
    project.configure(
        f"DATABASES['default'] = DATABASES['tasks'] | {{'NAME': {urlsplit(empty_databases()).path[1:]!r}}}"
    )
    project.module("work", "@task\ndef noop(): ...")
    project.manage("migrate", "--database=tasks")
    project.start("outbox_worker")
    assert _outcomes(project, "noop.enqueue()") == [["SUCCESSFUL", 1, []]]
    project.configure("OUTBOX['DATABASE'] = 'default'")
    assert "outbox_consumer.W002" in project.manage("check").stderr


@pytest.mark.parametrize("database_template", ["template0"])
def test_dumpdata_and_flush_leave_calls_with_their_jobs(project):
    project.module("work", "@task\ndef note(): write('ran')")
    project.manage("migrate", "outbox_consumer", "0001")  # as released
    [[result_id]] = project.shell("from shop.work import note; show(note.enqueue().id)")
    project.manage("migrate")
    assert project.manage("dumpdata").stdout.strip() == "[]"
    project.manage("flush", "--no-input")
    project.start("outbox_worker")
    assert _outcomes(project, f"note.get_result({result_id!r})") == [["SUCCESSFUL", 1, []]]


@pytest.mark.parametrize("migrates", [True, False])
def test_calls_do_not_outlive_a_transaction_test_case(project, migrates):
    project.configure(f"DATABASES['default']['TEST'] = {{'MIGRATE': {migrates}}}")
    project.module("work", "@task\ndef note(): ...")
    project.write(
        "test_shop.py",
        """
        from django.test import TransactionTestCase
        from consumer.django.models import TaskCall
        from shop.work import note
        class ShopTest(TransactionTestCase):
            def test_first(self):
                note.enqueue()
                self.assertEqual(TaskCall.objects.count(), 1)
            test_second = test_first
        """,
    )
    assert "Ran 2 tests" in project.manage("test").stderr


@pytest.mark.long
def test_flush_empties_a_recorded_table_above_read_committed(project):
    project.configure("import psycopg")
    project.configure("DATABASES['default']['OPTIONS']['isolation_level'] = psycopg.IsolationLevel.REPEATABLE_READ")
    project.module("models", "from django.db import models\nclass Product(models.Model): ...")
    project.write(
        "test_shop.py",
        """
        from django.db import connection
        from django.test import TransactionTestCase
        from shop.models import Product
        class ShopTest(TransactionTestCase):
            def test_first(self):
                cursor = connection.cursor()
                cursor.execute("SELECT outbox_record_changes('shop_product', 'products', 'product', '{}')")
                Product.objects.create()
                cursor.execute("SELECT type FROM outbox")
                self.assertEqual(cursor.fetchall(), [("product.saved",)])
            test_second = test_first
        """,
    )
    assert "Ran 2 tests" in project.manage("test").stderr


@both_modes
def test_task_has_the_context_of_its_call(project, transaction):
    tasks = """
        from outbox import context

        @task
        def whose():
            return context.get("tenant")
    """
    _start(project, tasks, TRANSACTION=transaction)
    program = """
        from outbox import context
        from shop.work import whose

        with context.bind(tenant="acme"):
            inside = whose.enqueue()
        show(finished(inside).return_value, finished(whose.enqueue()).return_value)
    """
    assert project.shell(program) == [["acme", None]]


@either_mode
@pytest.mark.any_django
def test_debug_keeps_no_query_of_an_earlier_task(project, transaction):
    tasks = """
        from django.db import connection

        @task
        def count():
            write("marker")
            return sum("marker" in each["sql"] for each in connection.queries)
    """
    project.configure("DEBUG = True")
    _start(project, tasks, TRANSACTION=transaction)
    calls = "from shop.work import *\nshow(*(finished(count.enqueue()).return_value for _ in range(3)))"
    assert project.shell(calls) == [[1, 1, 1]]
