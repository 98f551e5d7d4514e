"""`TaskBackend`, with ``django.tasks`` or its backport, whichever the installed Django needs."""

from __future__ import annotations

import pytest
import redis

from tests.support.django_project import DjangoProject
from tests.support.paths import ROOT
from tests.support.snippets import blocks
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

_TASKS = """
    from asgiref.sync import sync_to_async

    @task
    def echo(*args, **kwargs):
        write("echo")
        return [args, kwargs]

    @task
    def note(key):
        write(key)

    @task
    async def note_async(key):
        await sync_to_async(write)(key)
        if not os.path.exists(key):
            open(key, "w").close()
            raise ConnectionError
        return key

    @task(takes_context=True)
    def flaky(context, failures):
        write("flaky")
        if context.attempt <= failures:
            raise KeyError(context.attempt)
        return context.task_result.status

    @task
    def unserializable():
        write("unserializable")
        return object()

    @task(takes_context=True)
    def wait_for(context, name):
        write(name)
        while not os.path.exists(name):
            time.sleep(0.01)
        if name == "crash" and context.attempt == 1:
            os._exit(9)

    def undeclared():
        write("undeclared")

    def log_signal(name):
        def receiver(task_result, **_):
            with open("signals", "a") as file:
                print(task_result.id, name, task_result.status, file=file)
        getattr(importlib.import_module(framework.__name__ + ".signals"), name).connect(receiver, weak=False)

    for name in "task_enqueued", "task_started", "task_finished":
        log_signal(name)
"""


@pytest.fixture
def database_template(django_template):
    return django_template


def _prepare(project):
    project.module("work", _TASKS)  # not a module that the worker discovers
    return project


@pytest.fixture
def site(project):
    return _prepare(project)


def _signals(site, result_id):
    lines = (site.folder / "signals").read_text().splitlines()
    return [line.partition(" ")[2] for line in lines if line.startswith(result_id)]


def test_task_exists_only_if_its_transaction_commits(site):
    site.start("outbox_worker")
    assert site.shell("""
        from asgiref.sync import async_to_sync
        from shop.work import note
        with transaction.atomic():
            undone = note.enqueue("rolled back")
            transaction.set_rollback(True)
        with transaction.atomic():
            results = [note.enqueue("committed")]
        results += [note.enqueue("autocommit"), async_to_sync(note.aenqueue)("async")]
        show(*(result.status for result in results))
        show(*(finished(result).status for result in results))
        for missing in undone.id, "not an ID":
            try:
                note.get_result(missing)
            except Exception as error:
                show(type(error).__name__)
    """) == [["READY"] * 3, ["SUCCESSFUL"] * 3, ["TaskResultDoesNotExist"], ["TaskResultDoesNotExist"]]
    assert site.effects() == ["async", "autocommit", "committed"]


def test_result_equals_that_of_the_immediate_backend(site):
    site.configure("""
        package = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
        TASKS["direct"] = {"BACKEND": package + ".backends.immediate.ImmediateBackend"}
    """)
    site.start("outbox_worker")
    ours, direct = site.shell(r"""
        from shop.work import echo
        for backend in "default", "direct":
            result = finished(echo.using(backend=backend).enqueue((1, 2**70), 1e20, "\0é", b"x", z={"b": 1, "a": None}))
            times = [result.enqueued_at, result.started_at, result.last_attempted_at, result.finished_at]
            show(repr(result.return_value), repr([result.args, result.kwargs]), result.attempts, times == sorted(times))
    """)
    assert ours == direct


@pytest.mark.parametrize(
    "setting",
    [
        "",
        "DATABASES['default']['OPTIONS']['isolation_level'] = 4; USE_TZ = False",  # SERIALIZABLE
        "DATABASES['default']['OPTIONS']['pool'] = {'min_size': 1, 'max_size': 1}",
    ],
)
def test_failed_attempts_are_reported_and_their_writes_undone(site, setting):
    site.configure(setting)
    site.start("outbox_worker")
    [(result_id, *flaky), note] = site.shell("""
        from shop.work import flaky, note_async
        result = finished(flaky.enqueue(2))
        errors = [(error.exception_class.__name__, error.traceback.splitlines()[-1]) for error in result.errors]
        show(result.id, result.return_value, result.attempts, errors, result.started_at < result.last_attempted_at)
        result = finished(note_async.enqueue("async"))
        show(result.return_value, result.attempts)
    """)
    assert flaky == ["RUNNING", 3, [["KeyError", "KeyError: 1"], ["KeyError", "KeyError: 2"]], True]
    assert note == ["async", 2]
    assert site.effects() == ["async", "flaky"]
    assert _signals(site, result_id) == [
        "task_enqueued READY",
        *["task_started RUNNING"] * 3,
        "task_finished SUCCESSFUL",
    ]


def test_dead_task_is_failed_until_it_is_requeued(site):
    site.start("outbox_worker")
    [(result_id, *failed), unserializable] = site.shell("""
        from shop.work import flaky, unserializable
        result = finished(flaky.enqueue(3))
        show(result.id, result.status, len(result.errors), result.finished_at is not None)
        result = finished(unserializable.enqueue())
        show(result.status, result.attempts, result.errors[0].exception_class is TypeError)
    """)
    assert (failed, unserializable, site.effects()) == (["FAILED", 3, True], ["FAILED", 1, True], [])
    assert _signals(site, result_id)[-1] == "task_finished FAILED"
    site.forward("consumer", "jobs", "requeue", "tasks.default", result_id)
    eventually(lambda: site.effects() == ["flaky"])
    assert site.shell(f"show(framework.default_task_backend.get_result({result_id!r}).status)") == [["SUCCESSFUL"]]


@pytest.mark.any_django
def test_task_that_ends_its_process_fails_with_an_error(site):
    site.configure("OUTBOX['CONSUMER_MAX_DELIVERIES'] = 1")
    site.module("fatal", "@task\ndef crash():\n    os._exit(9)")
    site.start("outbox_worker", "--processes=2")
    assert site.shell("""
        from shop.fatal import crash
        from consumer.django.site_consumers import by_name
        result = finished(crash.enqueue())
        show(result.status, result.errors[-1].exception_class.__name__, by_name["tasks.default"].is_transactional)
    """) == [["FAILED", "OutboxError", True]]


def test_priority_delay_and_cancellation(site):
    [[cancelled]] = site.shell("""
        from datetime import timedelta
        from django.utils import timezone
        from shop.work import note
        for priority in -5, 0, 5:
            note.using(priority=priority).enqueue(str(priority))
        show(note.using(run_after=timezone.now() + timedelta(days=1)).enqueue("later").id)
    """)
    site.start("outbox_worker")
    eventually(lambda: len(site.effects()) == 3)
    assert site.sql("SELECT key FROM effects") == [("5",), ("0",), ("-5",)]
    status = f"result = framework.default_task_backend.get_result({cancelled!r}); show(result.status, result.attempts)"
    assert site.shell(status) == [["READY", 0]]
    site.forward("consumer", "jobs", "cancel", "tasks.default", cancelled)
    assert site.shell(status) == [["FAILED", 0]]


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("zone", ["Asia/Kolkata", "America/New_York"])
def test_extreme_due_times(site, zone, use_tz):
    site.configure(f"TIME_ZONE = {zone!r}; USE_TZ = {use_tz}")
    [(database,)] = site.sql("SELECT current_database()")
    site.sql(f"ALTER DATABASE \"{database}\" SET TimeZone = '{zone}'")
    calls = site.shell(f"""
        from datetime import UTC, datetime
        from outbox import InvalidEvent
        from shop.work import note
        for time in datetime.min, datetime.max:
            time = time.replace(tzinfo=UTC if {use_tz} else None)
            try:
                result = note.using(run_after=time).enqueue("extreme")
                show(framework.default_task_backend.get_result(result.id).task.run_after == time)
            except InvalidEvent as error:
                show(error.rule)
        note.enqueue("ordinary")
    """)
    expected = [[True], [True]]
    if not use_tz:  # one of the local times has no UTC time
        expected[zone == "America/New_York"] = ["must be between the years 1 and 9999, in UTC"]
    assert calls == expected
    site.start("outbox_worker")
    due = ["extreme", "ordinary"] if calls[0] == [True] else ["ordinary"]
    eventually(lambda: sorted(key for (key,) in site.sql("SELECT key FROM effects")) == due)


def test_only_declared_tasks_run(site):
    site.configure("OUTBOX['CONSUMER_NO_HANDLER_SECONDS'] = 0")
    site.module("trap", "open('imported', 'w').close()")
    site.sql("""SELECT outbox_record('queue/default', 'shop.trap.run', '{"args": [], "kwargs": {}}')""")
    [refused, _] = site.shell("""
        from shop import work
        try:
            task(work.undeclared).enqueue()
        except Exception as error:
            show(str(error))
        show(work.note.enqueue("renamed").id)
    """)
    assert "shop.work.undeclared is not a task" in refused[0]
    site.sql("UPDATE outbox_consumer_taskcall SET path = 'shop.work.undeclared'")
    site.start("outbox_worker")
    eventually(lambda: site.sql("SELECT count(*) FROM dead_letters") == [(2,)])
    assert site.effects() == []
    assert not (site.folder / "imported").exists()


@pytest.mark.any_django
def test_task_takes_effect_once_after_a_crash_and_redis_data_loss(tmp_path, database_url, own_valkey):
    server = own_valkey()
    with DjangoProject(tmp_path, database_url, server.url, "") as project:
        site = _prepare(project)
        site.start("outbox_worker", "--processes=2")
        [[result_id]] = site.shell("from shop.work import wait_for; show(wait_for.enqueue('crash').id)")
        eventually(lambda: site.sql("SELECT id FROM outbox_consumer_taskattempt"))
        read = f"result = framework.default_task_backend.get_result({result_id!r})\n"
        assert site.shell(read + "show(result.status)") == [["RUNNING"]]
        with redis.Redis.from_url(server.url) as client:
            client.flushall()
        (site.folder / "crash").touch()
        assert site.shell(read + "show(finished(result).status, result.attempts)") == [["SUCCESSFUL", 2]]
        assert site.effects() == ["crash"]


@pytest.mark.any_django
def test_only_old_successful_results_expire(site):
    site.sql("""
        INSERT INTO outbox_consumer_taskcall
            (id, path, backend, queue_name, priority, arguments, enqueued_at, finished_at, return_value)
        SELECT gen_random_uuid(), name, 'default', 'default', 0, '', now(), now() - days * interval '1 day', value
        FROM (VALUES ('old', 31, 'null'), ('recent', 29, 'null'), ('failed', 31, NULL), ('waiting', NULL, NULL))
            AS calls (name, days, value);
        INSERT INTO outbox_consumer_taskattempt (call_id, worker, started_at)
        SELECT id, 'worker', now() FROM outbox_consumer_taskcall;
        SELECT outbox_record('queue/default', 'delete_expired_results', '{}')
    """)
    site.start("outbox_worker")
    eventually(lambda: site.sql("SELECT event_id FROM processed_messages WHERE outcome = 'applied'"))
    assert site.sql("SELECT path FROM outbox_consumer_taskcall ORDER BY 1") == [("failed",), ("recent",), ("waiting",)]
    assert site.sql("SELECT count(*) FROM consumer_schedules") == [(1,)]


def test_sqlite_accepts_tasks_only_in_tests(project):
    project.configure("DATABASES['default'] = {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'db'}")
    site = _prepare(project)
    site.manage("migrate")
    site.write(
        "test_shop.py",
        """
        from django.test import TestCase
        from shop.work import note
        class ShopTest(TestCase):
            def test_enqueue(self):
                self.assertEqual(note.get_result(note.enqueue("a").id).status, "READY")
        """,
    )
    assert "Ran 1 test" in site.manage("test").stderr
    done = site.manage("shell", "-c", "from shop.work import note; note.enqueue('a')", check=False)
    assert "needs Django on PostgreSQL" in done.stderr


def test_arguments_that_do_not_fit_fail_at_the_call(site):
    site.module(
        "wrapped",
        """
        import functools

        def with_key(function):
            return functools.wraps(function)(lambda: function("supplied"))

        @task
        @with_key
        def supplied(key):
            write(key)
        """,
    )
    shown = site.shell("""
        from shop.work import flaky, note
        from shop.wrapped import supplied
        for call in note.enqueue, lambda: note.enqueue("a", keys=1), flaky.enqueue, lambda: flaky.enqueue(1, 2):
            try:
                call()
            except TypeError as error:
                show(str(error).partition(":")[0])
        note.enqueue(key="a"), flaky.enqueue(failures=1), supplied.enqueue()
    """)
    assert shown == [["shop.work.note"]] * 2 + [["shop.work.flaky"]] * 2
    assert site.sql("SELECT count(*) FROM outbox") == [(3,)]


@pytest.mark.parametrize("database_template", ["template0"])
def test_enqueue_before_migrate_names_the_django_command(project):
    project.module("work", _TASKS)
    done = project.manage("shell", "-c", "from shop.work import note; note.enqueue('a')", check=False)
    assert done.stderr.endswith("run: manage.py migrate\n")


def test_documented_schedule_enqueues_a_task(site):
    (schedule,) = (block.text for block in blocks(ROOT / "docs/how-to/django.md") if block.name == "schedule")
    site.module("digests", "@task\ndef send_digests():\n    write('digest')")
    site.module("tasks", "from datetime import timedelta\nfrom shop.digests import send_digests")
    site.write("apps/shop/tasks.py", schedule.replace('cron="0 3 * * *"', "every=timedelta(seconds=1)"))
    site.start("outbox_worker")
    eventually(lambda: "digest" in site.effects())


def test_periodic_above_a_django_task_names_the_remedy(project):
    project.module(
        "tasks",
        """
        from consumer import Consumer

        @Consumer("schedules", queues=["schedules"], database="default").periodic(cron="0 3 * * *")
        @task
        def send_digests(): ...
        """,
    )
    assert "a function that enqueues it" in project.manage("outbox_worker", check=False).stderr


def test_oversized_argument_is_refused_before_it_is_copied(project):
    project.module("tasks", _TASKS)
    code = """
        from outbox import InvalidEvent
        from shop.tasks import echo
        class Row(list):
            reads = 0
            def __iter__(self):
                Row.reads += 1
                return super().__iter__()
        try:
            echo.enqueue([Row(["x" * 1000] * 100)] * 1000)
        except InvalidEvent as error:
            show(error.field, Row.reads)
        show(len(echo.enqueue(["x" * 20] * 40_000).args[0]))
    """
    (field, reads), accepted = project.shell(code)
    assert field == "payload"
    assert reads < 200
    assert accepted == [40_000]
