"""Run the recipes of docs/how-to/task-recipes.md on a Django worker with two processes."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from pytest_outbox import _remove_keys
from tests.support.django_project import DjangoProject
from tests.support.snippets import shown
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("task-recipes")]  # the scenarios share one worker

PAGE = "docs/how-to/task-recipes.md"
RECIPES = "consumer", "chain", "fan-in", "lock", "recycle"
#: Replaces the page's limit, so that every recipe runs while processes are recycled.
MAX_CALLS = 15

MODELS = """
from django.db import models

def parent(model):
    return models.ForeignKey(model, on_delete=models.CASCADE)

class Invoice(models.Model):
    order_id = models.IntegerField()
class Payment(models.Model):
    invoice = parent(Invoice)
class Shipment(models.Model):
    payment = parent(Payment)
class Payroll(models.Model):
    remaining = models.IntegerField()
class Payslip(models.Model):
    payroll = parent(Payroll)
    employee_id = models.IntegerField()
class Report(models.Model):
    payroll = parent(Payroll)
    payslips = models.IntegerField()
"""
#: The functions that the recipes call, and the injected faults. They use files, which no rollback undoes.
SURROUNDINGS = """
from pathlib import Path
from django.db.models.signals import post_save
from shop.models import *

def trace(line):
    with open("trace", "a") as file:
        file.write(line + "\\n")

def wait_at(gate):
    while Path(gate).exists():
        time.sleep(0.01)

def disarm(fault):
    try:
        Path(fault).unlink()
    except FileNotFoundError:
        return False
    return True

def kill_if_armed(point):
    if disarm(f"kill-{point}"):
        os.kill(os.getpid(), signal.SIGKILL)

def after_write(sender, **_):
    trace(f"write {sender.__name__}")
    kill_if_armed(f"write-{sender.__name__}")
    transaction.on_commit(lambda: kill_if_armed(f"commit-{sender.__name__}"))

for model in Invoice, Payment, Shipment:
    post_save.connect(after_write, sender=model)

def inject_after_delay(task, step):
    delay = task.delay
    def delay_and_kill(*arguments):
        delay(*arguments)
        kill_if_armed(f"delay-{step}")
    task.delay = delay_and_kill

inject_after_delay(book_payment, "Invoice")
inject_after_delay(create_shipment, "Payment")
inject_after_delay(close_payroll, "Payslip")

def download_statements(account_id):
    trace(f"sync {account_id} starts")
    wait_at(f"gate-account-{account_id}")
    trace(f"sync {account_id} ends")

@jobs.task
def note(number):
    trace(f"note {number}")
"""


@pytest.fixture(scope="module")
def worker(
    tmp_path_factory: pytest.TempPathFactory, new_database_url: Callable[[], str], redis_url: str
) -> Iterator[DjangoProject]:
    prefix = f"recipes{secrets.token_hex(4)}:"
    with DjangoProject(tmp_path_factory.mktemp("site"), new_database_url(), redis_url, prefix) as site:
        site.callback(_remove_keys, redis_url, f"*{prefix}*")
        recipes = "\n".join(shown(PAGE, name) for name in RECIPES)
        site.write("apps/shop/models.py", MODELS)
        site.module("tasks", recipes.replace("MAX_CALLS = 1000", f"MAX_CALLS = {MAX_CALLS}") + SURROUNDINGS)
        site.manage("migrate", "--run-syncdb")
        site.start("outbox_worker", "jobs", "--processes=2")
        yield site


@pytest.fixture
def site(worker: DjangoProject) -> Iterator[DjangoProject]:
    (worker.folder / "trace").write_text("")
    yield worker
    for file in [*worker.folder.glob("gate-*"), *worker.folder.glob("kill-*")]:
        file.unlink()


def call(site: DjangoProject, code: str) -> None:
    site.shell(f"from shop.tasks import *\n{code}")


def trace(site: DjangoProject) -> list[str]:
    return (site.folder / "trace").read_text().splitlines()


def wait_until_finished(site: DjangoProject) -> None:
    """Wait until every recorded job has been applied. Nothing can take effect after that."""
    query = """
        SELECT count(*) FROM outbox
        WHERE event_id NOT IN (SELECT event_id FROM processed_messages WHERE outcome = 'applied')
    """
    eventually(lambda: site.sql(query) == [(0,)], message=f"all jobs have finished; see {site.log}", poll_seconds=0.2)


@pytest.mark.parametrize(
    ("order_id", "point", "runs"),
    [
        (1, "write", {"Invoice": 2, "Payment": 2, "Shipment": 2}),
        (2, "delay", {"Invoice": 2, "Payment": 2, "Shipment": 1}),  # the last step enqueues nothing
        (3, "commit", {"Invoice": 1, "Payment": 1, "Shipment": 1}),
    ],
    ids=["after the write", "after the next call", "after the commit"],
)
def test_chain_takes_each_step_once_under_sigkill(
    site: DjangoProject, order_id: int, point: str, runs: dict[str, int]
) -> None:
    killed = ["Invoice", "Payment"] if point == "delay" else list(runs)
    for step in killed:
        (site.folder / f"kill-{point}-{step}").touch()
    kills = site.log.read_text().count("terminated by SIGKILL") + len(killed)
    call(site, f"create_invoice.delay({order_id})")
    wait_until_finished(site)
    eventually(lambda: site.log.read_text().count("terminated by SIGKILL") == kills)
    rows = site.sql("""
        SELECT order_id, s.id IS NOT NULL FROM shop_invoice i
        LEFT JOIN shop_payment p ON p.invoice_id = i.id LEFT JOIN shop_shipment s ON s.payment_id = p.id
    """)
    assert [is_shipped for order, is_shipped in rows if order == order_id] == [True]
    assert Counter(line.removeprefix("write ") for line in trace(site)) == runs


def test_fan_in_ends_once_although_its_last_part_is_killed(site: DjangoProject) -> None:
    call(site, "start_payroll([])\nPath('kill-delay-Payslip').touch()\nstart_payroll(list(range(20)))")
    wait_until_finished(site)
    assert not (site.folder / "kill-delay-Payslip").exists()
    assert site.sql("SELECT payslips FROM shop_report ORDER BY payroll_id") == [(0,), (20,)]


def test_jobs_of_one_key_do_not_overlap_and_others_continue(site: DjangoProject) -> None:
    gate = site.folder / "gate-account-1"
    gate.touch()
    call(site, "sync_account.delay(1)")
    eventually(lambda: trace(site) == ["sync 1 starts"])
    call(site, "sync_account.delay(1)\nsync_account.delay(2)")
    eventually(lambda: "sync 2 ends" in trace(site))
    eventually(lambda: site.sql("SELECT 1 FROM processed_messages WHERE outcome = 'waiting'"), poll_seconds=0.2)
    gate.unlink()
    wait_until_finished(site)
    assert [line for line in trace(site) if line.startswith("sync 1")] == ["sync 1 starts", "sync 1 ends"] * 2


def test_processes_are_recycled_without_repeating_a_job(site: DjangoProject) -> None:
    exits, numbers = site.log.read_text().count("with exit code 0; restarting"), range(3 * MAX_CALLS)
    call(site, f"for number in {numbers}: note.delay(number)")
    wait_until_finished(site)
    eventually(lambda: site.log.read_text().count("with exit code 0; restarting") > exits)
    assert sorted(trace(site)) == sorted(f"note {number}" for number in numbers)
