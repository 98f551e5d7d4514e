"""Run the units and Procfiles of docs/operations/deploying.md, with the README's application.

test_hosted_services_page.py runs the blocks "procfile" and "doctor" on each provider.
"""

from __future__ import annotations

import configparser
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import make_url

from consumer.runtime.shutdown import EXIT_CODE
from consumer.settings import ConsumerSettings
from outbox.embedded import PostgresServer, ValkeyServer
from tests.support.django_project import DjangoProject
from tests.support.snippets import ROOT, blocks, shown
from tests.support.terminal import run, terminal
from tests.support.waiting import eventually

PAGE = "docs/operations/deploying.md"
#: Exports the file's variables, as systemd or a platform would.
EXPORT = "set -a; . ./shop.env; "


def localized(text: str) -> str:
    return text.replace("/srv/shop/.venv/bin", str(Path(sys.executable).parent)).replace("/etc/shop.env", "shop.env")


def commands(name: str) -> str:
    return localized("\n".join(re.findall(r"^\$ (.*)", shown(PAGE, name), re.MULTILINE)))


def service(unit: str) -> configparser.SectionProxy:
    parser = configparser.ConfigParser()
    parser.read_string(localized(shown(PAGE, unit)))
    return parser["Service"]


def processes(name: str) -> dict[str, str]:
    return dict(line.split(": ", 1) for line in shown(PAGE, name).splitlines())


def write_application(folder: Path) -> None:
    (file,) = (block for block in blocks(ROOT / "README.md") if block.mark == "file")
    (folder / file.name).write_text(file.text)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Path]:
    """A folder with the application and its environment file. The shared servers would fail `--strict`."""
    write_application(tmp_path)
    settings = dict(line.split() for line in shown(PAGE, "redis").splitlines())
    with PostgresServer() as postgres, ValkeyServer(settings=settings) as redis:
        urls = dict(line.split("=", 1) for line in shown(PAGE, "environment").splitlines())
        database = make_url(postgres.url).set(drivername=make_url(urls["DATABASE_URL"]).drivername)
        actual = {"DATABASE_URL": database.render_as_string(hide_password=False), "REDIS_URL": redis.url}
        (tmp_path / "shop.env").write_text("".join(f"{name}='{actual[name]}'\n" for name in urls))
        yield tmp_path


def assert_service_delivers(shop: Path, command: str) -> None:
    log = shop / "worker.log"
    expected = ["action=relay_started", *shown("README.md", "output").splitlines()]
    with terminal(f"{EXPORT}exec {command}", shop, log, forked=True) as process:
        run(EXPORT + "python shop.py", shop, forked=True)
        eventually(lambda: all(line in log.read_text() for line in expected))
        run(commands("status"), shop, forked=True)
    assert process.returncode == 0


@pytest.mark.extended  # starts both servers and the service
def test_unit_commands_deliver_an_event_and_a_task(shop: Path) -> None:
    assert "redis-" not in run(commands("migrate"), shop)
    assert_service_delivers(shop, service("shop-worker")["ExecStart"])


@pytest.mark.extended  # starts a worker
def test_django_procfile_runs_a_task(tmp_path: Path, empty_database_url: str, redis_url: str, prefix: str) -> None:
    release, worker = (command.split()[2:] for command in processes("django-procfile").values())
    with DjangoProject(tmp_path, empty_database_url, redis_url, prefix) as project:
        project.module("tasks", "@task\ndef note():\n    write('done')")
        project.manage(*release)
        project.start(*worker)
        project.shell("from shop.tasks import note; note.enqueue()")
        eventually(lambda: project.effects() == ["done"])


def test_worker_unit_allows_a_graceful_stop() -> None:
    worker = service("shop-worker")
    assert int(worker["TimeoutStopSec"]) >= ConsumerSettings.model_fields["drain_seconds"].default + 5
    assert int(worker["SuccessExitStatus"]) == EXIT_CODE


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="requires systemd")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    file = tmp_path / "shop-worker.service"
    file.write_text(shown(PAGE, "shop-worker").replace("/srv/shop/.venv/bin", str(Path(sys.executable).parent)))
    done = subprocess.run(["systemd-analyze", "verify", file], capture_output=True, text=True)
    assert (done.returncode, file.name in done.stderr) == (0, False), done.stderr  # a misspelled key only warns
