"""``outbox_worker`` with a new database, on a Redis that another database has used."""

from __future__ import annotations

import pytest

from tests.support.django_project import DjangoProject
from tests.support.recreation import recreate_database
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.any_django]


@pytest.fixture
def database_template():
    return "template0"


def prepare(project, debug):
    project.configure(f"DEBUG = {debug}")
    project.module("work", "@task\ndef note(key):\n    write(key)")
    project.manage("migrate")


def enqueue(project, key):
    project.shell(f"from shop.work import note; note.enqueue({key!r})")


def run_until(project, *effects):
    worker = project.start("outbox_worker")
    eventually(lambda: project.effects() == list(effects))
    worker.terminate()
    assert worker.wait(60) == 0


@pytest.mark.parametrize("debug", [True, False])
def test_worker_takes_over_or_exits_with_the_command(project, debug):
    prepare(project, debug)
    enqueue(project, "before")
    run_until(project, "before")
    recreate_database(project.database_url)
    project.sql("CREATE TABLE effects (key text)")
    project.manage("migrate")
    enqueue(project, "after")
    if not debug:
        assert project.start("outbox_worker").wait(60) == 1
        assert "run: python manage.py outbox new-epoch\n" in project.log.read_text()
        project.forward("outbox", "new-epoch", "--yes")
    run_until(project, "after")


def test_empty_development_database_takes_no_job_of_another(project, tmp_path, empty_databases, redis_url, prefix):
    prepare(project, debug=False)
    enqueue(project, "waiting")
    project.start("outbox", "relay")
    eventually(lambda: "first_published" in project.log.read_text())
    with DjangoProject(tmp_path / "developer", empty_databases(), redis_url, prefix) as developer:
        prepare(developer, debug=True)
        assert developer.start("outbox_worker").wait(60) == 1
        assert "OUTBOX_KEY_PREFIX" in developer.log.read_text()
        assert "new-epoch" not in developer.log.read_text()
    run_until(project, "waiting")
