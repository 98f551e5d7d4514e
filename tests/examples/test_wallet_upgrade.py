"""The commands of compose.yaml work on the data that 0.4.0 left in its volumes. No container is needed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import yaml
from sqlalchemy.orm import sessionmaker

from examples.wallet.payments.service import delete_customer, receive_payment
from examples.wallet.sandbox import Database
from outbox import Event, record
from pytest_outbox import missing
from tests.support.forked_programs import forking
from tests.support.paths import ROOT
from tests.support.waiting import eventually

RELEASE = "e5d76dee"  # 0.4.0

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """A checkout of the release."""
    paths = ["outbox", "consumer", "migrations", "examples", "compose.yaml"]
    archive = subprocess.run(["git", "archive", RELEASE, *paths], cwd=ROOT, capture_output=True)
    if archive.returncode != 0:
        missing(f"this clone does not have commit {RELEASE}")
    subprocess.run(["tar", "-x"], cwd=tmp_path, input=archive.stdout, check=True)
    return tmp_path


@contextmanager
def installation(checkout: Path, settings: dict[str, str]) -> Iterator[None]:
    """Run a checkout's migrations, workers and demo as Compose would. The workers run until the block ends."""
    services = yaml.safe_load((checkout / "compose.yaml").read_text())["services"]
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    with ExitStack() as stack:
        environment = stack.enter_context(forking(settings | {"PATH": path, "PYTHONPATH": str(checkout)}, checkout))
        subprocess.run(services["migrate"]["command"], cwd=checkout, env=environment, check=True)
        for name in ("relay", "consumer"):
            process = subprocess.Popen(services[name]["command"], cwd=checkout, env=environment)
            stack.enter_context(process)
            stack.callback(process.terminate)
        subprocess.run(services["demo"]["command"], cwd=checkout, env=environment, check=True)
        yield


def outcome(database: Database, event: Event) -> str:
    """Wait for the event's ledger row, and return its outcome."""
    query = "SELECT outcome FROM processed_messages WHERE event_id = %s"
    return eventually(lambda: database.value(query, event.id), 60)


def test_rows_and_versions_of_the_release_keep_their_effect(
    release: Path, empty_database_url: str, redis_url: str, prefix: str
) -> None:
    settings = {"DATABASE_URL": empty_database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}
    database = Database(empty_database_url)
    sessions = sessionmaker(database.engine())
    city = "SELECT city FROM address WHERE customer_id = %s"
    with installation(release, settings):
        key = database.value("SELECT id FROM customer WHERE version = 4")  # also the ID of its wallet

    with installation(ROOT, settings):
        reused = Event(topic="customers", type="customer.moved", key=key, version=2, payload={"city": "Jeddah"})
        with sessions.begin() as session:
            payment = receive_payment(session, key, 5000)
            record(session, reused)
        assert outcome(database, payment) == "applied"
        assert database.value("SELECT balance_halala FROM wallet WHERE id = %s", key) == 30000
        assert outcome(database, reused) == "dead"
        assert database.value(city, key) == "Riyadh"

        with sessions.begin() as session:
            deletion = delete_customer(session, key)
        assert outcome(database, deletion) == "applied"
        assert database.value(city, key) is None
