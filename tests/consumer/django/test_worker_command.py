"""``manage.py outbox_worker``: the consumers that it finds, and how it starts and stops."""

from __future__ import annotations

import json
import re
from contextlib import suppress

import psutil
import pytest

from tests.support.children import command_line
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def database_template(django_template):
    return django_template


@pytest.mark.any_django
def test_worker_runs_the_consumers_of_all_apps_and_stops_them(project):
    project.environment["DATABASE_URL"] = "postgis://read-by-the-settings-only"
    project.configure("""
        import os
        assert os.environ["DATABASE_URL"].startswith("postgis:")
        INSTALLED_APPS += ["billing"]
        ROOT_URLCONF = "shop.urls"
        del TASKS
    """)
    project.module(
        "handlers",
        """
        from consumer import Consumer
        totals = Consumer("totals", topics=["orders"], database="default")
        jobs = Consumer("jobs", queues=["jobs"], database="default")
        totals.on("placed")(lambda event: write("event"))
        """,
    )
    project.write("apps/billing/__init__.py", "")
    project.write(
        "apps/billing/tasks.py",
        """
        from shop.handlers import jobs, write
        @jobs.task
        def charge(key: str):
            write(key)
        """,
    )
    project.write(
        "apps/billing/views.py",
        """
        from shop.handlers import jobs, write
        @jobs.task
        def refund():
            write("view's job")
        """,
    )
    project.write("apps/billing/urls.py", "from billing import views; urlpatterns = []")
    # Unlike with `include`, this URLconf is not imported with the root.
    project.module("urls", "from django.urls import path; urlpatterns = [path('', ('billing.urls', None, None))]")
    project.is_forked = False  # the one test in which the worker starts new interpreters, as in production
    worker = project.start("outbox_worker", "--processes=2")
    project.is_forked = True
    project.shell("""
        from billing.tasks import charge
        from billing.views import refund
        from outbox import Event, record
        with transaction.atomic():
            record(connection, Event(topic="orders", type="placed", payload={}))
            charge.enqueue(connection, "job")
            refund.enqueue(connection)
    """)
    eventually(lambda: project.effects() == ["event", "job", "view's job"])
    children = psutil.Process(worker.pid).children(recursive=True)
    worker.terminate()
    assert worker.wait(60) == 0
    assert "Stopping when the running handlers finish" in project.log.read_text()
    assert not psutil.wait_procs(children, 10)[1]


@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.any_django
def test_worker_drains_when_a_service_manager_signals_every_process(project, processes):
    project.module(
        "work",
        """
        @task
        def slow():
            open("started", "w").close()
            while not os.path.exists("finish"):
                time.sleep(0.01)
            write("done")
        """,
    )
    worker = psutil.Process(project.start("outbox_worker", f"--processes={processes}").pid)
    project.shell("from shop.work import slow; slow.enqueue()")
    eventually((project.folder / "started").exists)
    [consumer] = [child for child in worker.children() if "run" in command_line(child)]
    for process in worker.children(recursive=True):
        process.terminate()
    eventually(lambda: "`outbox relay` exited" in project.log.read_text())
    consumer.terminate()  # the worker's own signal might otherwise arrive after the task has finished
    (project.folder / "finish").touch()
    assert worker.wait(60) == 0
    assert project.effects() == ["done"]


@pytest.mark.any_django
def test_worker_runs_consumers_with_any_name(project):
    names = ["apps", "settings", "by_name", "annotations", "Consumer", "my-shop/bulk.py"]
    project.configure("del TASKS")
    project.module(
        "consumers",
        f"""
        from consumer import Consumer
        for number, name in enumerate({names}):
            globals()[f"consumer_{{number}}"] = Consumer(name, topics=["orders"])
        """,
    )
    worker = project.start("outbox_worker")
    eventually(lambda: worker.poll() is not None or project.log.read_text().count("consumer_started") == len(names))
    assert worker.poll() is None, project.log.read_text()


def _install(project, app, tasks):
    """Add an app as pip would install it."""
    project.write(f"site-packages/{app}/__init__.py", "")
    project.write(f"site-packages/{app}/tasks.py", tasks)
    project.configure(f"import sys; sys.path.append({str(project.folder / 'site-packages')!r})")
    project.configure(f"INSTALLED_APPS += [{app!r}]")


@pytest.mark.any_django
def test_worker_skips_a_third_party_module_that_needs_a_missing_package(project):
    _install(project, "thumbnails", "import absent_queue")
    worker = project.start("outbox_worker")
    eventually(lambda: worker.poll() is not None or "consumer_started" in project.log.read_text())
    assert worker.poll() is None, project.log.read_text()
    assert re.search("thumbnails.tasks.*absent_queue.*action=task_not_imported", project.log.read_text())


@pytest.mark.parametrize("place", ["checkout", "package of the URLs", "distribution of the settings"])
def test_missing_package_in_the_sites_own_module_stops_the_worker(project, place):
    if place == "checkout":
        project.module("tasks", "import absent_queue")
    else:
        _install(project, "billing", "import absent_queue")
    if place == "package of the URLs":
        project.write("site-packages/billing/urls.py", "urlpatterns = []")
        project.configure("ROOT_URLCONF = 'billing.urls'")
    if place == "distribution of the settings":
        project.write("site-packages/site-1.dist-info/METADATA", "Name: site")
        project.write("site-packages/site-1.dist-info/top_level.txt", "billing\nsite_settings")
    done = project.manage("outbox_worker", check=False)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1] == "ModuleNotFoundError: No module named 'absent_queue'"


def test_other_error_in_a_third_party_module_stops_the_worker(project):
    _install(project, "thumbnails", "from os import absent")
    assert project.manage("outbox_worker", check=False).stderr.splitlines()[-1].startswith("ImportError")


@pytest.mark.any_django
def test_worker_and_its_relay_follow_the_consumers_log_format(project):
    project.configure("OUTBOX['CONSUMER_LOG_FORMAT'] = 'json'")
    project.module("tasks", "import warnings; warnings.warn('outdated')")
    project.configure("OUTBOX['OUTBOX_BATCH_ROWS'] = 0")  # ends the relay
    records = [json.loads(line) for line in project.manage("outbox_worker", check=False).stderr.splitlines()]
    for text in ("outdated", "OUTBOX_BATCH_ROWS", "`outbox relay` exited"):
        assert any(text in record["message"] for record in records)


@pytest.mark.any_django
def test_worker_stops_although_its_relay_hangs(project):
    worker = psutil.Process(project.start("outbox_worker").pid)
    eventually(lambda: "relay started" in project.log.read_text())
    [relay] = [child for child in worker.children() if "relay" in command_line(child)]
    relay.suspend()
    try:
        worker.terminate()
        assert worker.wait(60) == 0
        assert not relay.is_running()
    finally:
        with suppress(psutil.NoSuchProcess):
            relay.kill()


@pytest.mark.parametrize(
    ("setting", "arguments", "message"),
    [
        ("del OUTBOX", [], 'OUTBOX = {"REDIS_URL"'),
        ("", ["tasks.mail"], "no consumer 'tasks.mail'. Found: tasks.default"),
        ("TASKS['other'] = TASKS['default']", [], "2 consumers use 'queue/default'"),
        ("DATABASES['default'] = {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'db'}", [], "must be PostgreSQL"),
        ("", [], "has no (outbox|consumer) tables"),
    ],
)
@pytest.mark.parametrize("database_template", ["template0"])
@pytest.mark.any_django
def test_worker_refuses_to_start(project, setting, arguments, message):
    project.configure(setting)
    done = project.manage("outbox_worker", *arguments, check=False)
    assert done.returncode == 1
    assert re.search(message, done.stderr), done.stderr
