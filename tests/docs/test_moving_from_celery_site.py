"""Port the Celery project in celery_site/ with the code blocks of docs/how-to/moving-from-celery.md, and run it."""

from __future__ import annotations

import re
import secrets
import shlex
import uuid
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from psycopg import sql

from outbox import jobs
from pytest_outbox import _remove_keys
from tests.support.django_project import DjangoProject
from tests.support.snippets import ROOT, blocks, shown
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("celery-site")]  # the scenarios share one worker

PAGE = "docs/how-to/moving-from-celery.md"
#: The module that each of the page's diffs changes.
DIFFS = {
    "tasks": "options",
    "views": "calls",
    "webhooks": "retry",
    "digests": "schedule",
}
PREFIX = f"celery{secrets.token_hex(4)}:"
CLIENT = "from django.test import Client\nclient = Client()\n"


def patched(source: str, diff: str) -> str:
    """Apply a diff whose hunks are separated by empty lines."""
    done = ""
    for hunk in diff.split("\n\n"):
        old = "".join(f"{line[1:]}\n" for line in hunk.splitlines() if not line.startswith("+"))
        new = "".join(f"{line[1:]}\n" for line in hunk.splitlines() if not line.startswith("-"))
        assert old in source, f"the project does not contain:\n{old}"
        before, _, source = source.partition(old)
        done += before + new
    return done + source


def port(site: DjangoProject, redis_url: str) -> None:
    settings = site.folder / "site_settings.py"
    # Keep none of the helper's settings for this package, so that the page has to provide them.
    own = [line for line in settings.read_text().splitlines() if line.startswith(("SECRET_KEY", "DATABASES"))]
    own += ['INSTALLED_APPS = ["shop"]', 'ROOT_URLCONF = "shop.urls"', 'ALLOWED_HOSTS = ["testserver"]', ""]
    settings.write_text("\n".join(own))
    site.configure(re.sub(r'redis://[^"]+', redis_url, shown(PAGE, "settings")))
    site.configure(shown("docs/how-to/django.md", "psycopg3"))  # other tests need psycopg2
    site.configure(f"OUTBOX['OUTBOX_KEY_PREFIX'] = {PREFIX!r}")
    site.write("apps/shop/consumers.py", shown(PAGE, "decorator"))
    for file in (Path(__file__).parent / "celery_site").glob("*.py"):
        source = file.read_text()
        if file.stem in DIFFS:
            source = patched(source, shown(PAGE, DIFFS[file.stem]))
        source = source.replace("from celery import shared_task\n", "from shop.consumers import shared_task\n")
        site.write(f"apps/shop/{file.name}", source)


@pytest.fixture(scope="module")
def site(
    tmp_path_factory: pytest.TempPathFactory, new_database_url: Callable[[], str], redis_url: str
) -> Iterator[DjangoProject]:
    with DjangoProject(tmp_path_factory.mktemp("site"), new_database_url(), redis_url, PREFIX) as site:
        site.callback(_remove_keys, redis_url, f"*{PREFIX}*")
        port(site, redis_url)
        site.manage("migrate", "--run-syncdb")
        # One process runs jobs in order, so a scenario's last job shows that the earlier ones have finished.
        site.start(*shlex.split(shown(PAGE, "worker").replace("--processes 4", "--processes 1"))[3:])
        yield site


def effects(site: DjangoProject, start: str) -> list[str]:
    return [effect for effect in site.effects() if effect.startswith(start)]


@pytest.fixture
def reaches(site: DjangoProject, redis_url: str) -> Callable[[str, str], Any]:
    """Waits until a job has a status, and returns its state."""

    def wait(job_id: str, status: str) -> Any:
        def state() -> Any:
            found = jobs.state(redis_url, "jobs", uuid.UUID(job_id), prefix=PREFIX)
            return found if found and found.status == status else None

        return eventually(state, message=f"job {job_id} is {status}; see {site.log}")

    return wait


def add_order(site: DjangoProject, email: str) -> int:
    statement = sql.SQL("INSERT INTO shop_order (email, reminder_id) VALUES ({}, '') RETURNING id")
    [(order_id,)] = site.sql(statement.format(email))
    return order_id


def delay(site: DjangoProject, task: str, *arguments: object) -> list[str]:
    """Call a task once with each argument, and return the jobs' IDs."""
    module, _, name = task.partition(".")
    (ids,) = site.shell(f"from shop.{module} import {name}\nshow(*(str({name}.delay(each)) for each in {arguments}))")
    return ids


def test_every_diff_of_the_page_is_applied() -> None:
    assert {block.name for block in blocks(ROOT / PAGE) if block.language == "diff"} == set(DIFFS.values())


def test_view_enqueues_only_if_it_commits(site: DjangoProject) -> None:
    [[declined]] = site.shell(
        CLIENT + "show(int(client.post('/orders', {'email': 'declined'}).content))\n"
        "client.post('/orders', {'email': 'paid'})"
    )
    eventually(lambda: effects(site, "staff paid") == ["staff paid 5"])
    assert effects(site, "receipt paid") == ["receipt paid"]
    recorded = site.sql("SELECT payload::text FROM outbox_events WHERE type LIKE 'shop.tasks.%'")
    assert (f'{{"order_id":{declined + 1}}}',) in recorded
    assert (f'{{"order_id":{declined}}}',) not in recorded


def test_async_view_enqueues(site: DjangoProject) -> None:
    site.shell(CLIENT + f"client.post('/orders/{add_order(site, 'async')}/resend-receipt')")
    eventually(lambda: effects(site, "receipt async") == ["receipt async"])


def test_view_cancels_a_delayed_job_by_its_stored_id(site: DjangoProject, reaches: Any) -> None:
    site.shell(CLIENT + "client.post('/orders', {'email': 'reminded'})")
    [(order_id, job_id)] = site.sql("SELECT id, reminder_id FROM shop_order WHERE email = 'reminded'")
    [(recorded_at,)] = site.sql("SELECT now()")
    assert timedelta(minutes=55) < reaches(job_id, "delayed").due_at - recorded_at <= timedelta(minutes=61)
    site.shell(CLIENT + f"client.post('/orders/{order_id}/cancel-reminder')")
    reaches(job_id, "cancelled")
    assert f"reminder {order_id}" not in site.effects()


def test_failed_task_keeps_its_name_and_its_writes_and_is_not_retried(site: DjangoProject, reaches: Any) -> None:
    [[job_id, name]] = site.shell("from shop.staff import audit\nshow(str(audit.delay()), audit.type)")
    reaches(job_id, "failed")
    assert (name, effects(site, "audit")) == ("staff.audit", ["audit"])


def test_autoretry_stops_at_max_retries(site: DjangoProject, reaches: Any) -> None:
    reaches(*delay(site, "tasks.send_receipt", add_order(site, "unreachable")), "failed")
    assert len(effects(site, "receipt unreachable")) == 2


def test_self_retry_stops_at_max_retries(site: DjangoProject, reaches: Any) -> None:
    down, flaky, invalid = delay(site, "webhooks.call_webhook", "down", "flaky", "invalid")
    for url, job_id, status, runs in [
        ("down", down, "failed", 4),
        ("flaky", flaky, "completed", 2),
        ("invalid", invalid, "failed", 1),
    ]:
        reaches(job_id, status)
        assert effects(site, f"post {url}") == [f"post {url} {job_id} {retries}" for retries in range(runs)]


def test_worker_registers_the_schedule(site: DjangoProject) -> None:
    [(row,)] = eventually(lambda: site.sql("SELECT s::text FROM consumer_schedules s"), poll_seconds=0.2)
    assert "shop.digests.send_digest" in row
    assert "30 7 * * mon-fri" in row


def test_eager_runs_the_tasks_of_a_view_without_a_worker(site: DjangoProject) -> None:
    site.shell(CLIENT + "from consumer.testing import eager\nwith eager(): client.post('/orders', {'email': 'eager'})")
    assert effects(site, "receipt eager") + effects(site, "staff eager") == ["receipt eager", "staff eager 5"]
