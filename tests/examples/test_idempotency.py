"""The idempotency example, served by uvicorn, applies repeated and concurrent requests once."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import httpx
import psycopg
import pytest
from sqlalchemy import NullPool, create_engine

from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.waiting import eventually

pytestmark = pytest.mark.xdist_group("fastapi")  # share one uvicorn process


class Service:
    """An HTTP client for the service, with direct access to its database."""

    def __init__(self, url: str, database_url: str) -> None:
        self.client = httpx.Client(base_url=url, timeout=60)
        self.database_url = database_url

    def top_up(self, key: str, amount: int = 5000, wallet: str = "w1") -> httpx.Response:
        return self.client.post(
            f"/wallets/{wallet}/top-ups", json={"amount_cents": amount}, headers={"Idempotency-Key": key}
        )

    def webhook(self, event: str, amount: int = 5000) -> httpx.Response:
        body = {"id": event, "wallet_id": "w1", "amount_cents": amount}
        return self.client.post("/webhooks/payments", json=body)

    def rows(self, query: str) -> list[Any]:
        with psycopg.connect(self.database_url) as connection:
            return connection.execute(query.encode()).fetchall()

    @property
    def balances(self) -> dict[str, int]:
        return dict(self.rows("SELECT id, balance_cents FROM fastapi_wallets"))

    @property
    def events(self) -> int:
        return len(self.rows("SELECT FROM outbox"))

    @contextmanager
    def wallets_locked(self) -> Iterator[None]:
        """Lock all wallet rows during the block."""
        with psycopg.connect(self.database_url) as connection:
            connection.execute("SELECT FROM fastapi_wallets FOR UPDATE")
            yield

    def wait_until_blocked(self, number: int) -> None:
        """Wait until `number` transactions are blocked on locks."""
        waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        eventually(lambda: len(self.rows(waiting)) == number, message=f"{number} blocked transactions")

    def scheduler(self, month: str) -> subprocess.Popen[bytes]:
        """Start the monthly fee job."""
        url = self.database_url.replace("postgresql://", "postgresql+psycopg://")
        command = [sys.executable, "-m", "examples.idempotency.app", month]
        return forkserver.Child(command, cwd=ROOT, env=os.environ | {"DATABASE_URL": url}, stdout=subprocess.PIPE)


@pytest.fixture(scope="module")
def server(new_database_url: Callable[[], str]) -> Iterator[tuple[str, str]]:
    database_url = new_database_url()
    environment = os.environ | {"DATABASE_URL": database_url.replace("postgresql://", "postgresql+psycopg://")}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DATABASE_URL", environment["DATABASE_URL"])
        from examples.idempotency import app  # reads DATABASE_URL on import

        engine = create_engine(environment["DATABASE_URL"], poolclass=NullPool)
        patch.setattr(app, "engine", engine)
        app.create_tables()
    command = [sys.executable, "-m", "uvicorn", "examples.idempotency.app:app", "--port", "0", "--no-access-log"]
    with (
        tempfile.TemporaryFile() as log,
        forkserver.Child(command, cwd=ROOT, env=environment, stdout=log, stderr=log) as process,
    ):

        def running() -> Any:
            text = os.pread(log.fileno(), 100_000, 0).decode()
            assert process.poll() is None, text
            return re.search(r"running on (http://[\d.:]+)", text)

        try:
            yield eventually(running, 60)[1], database_url
        finally:
            process.kill()


@pytest.fixture
def service(server: tuple[str, str]) -> Iterator[Service]:
    """The service, reset to one wallet (w1) with a balance of 100.00."""
    with psycopg.connect(server[1]) as connection:
        connection.execute("TRUNCATE fastapi_wallets, fastapi_answers, processed_messages, outbox")
        connection.execute("INSERT INTO fastapi_wallets VALUES ('w1', 10000, 1)")
    service = Service(*server)
    yield service
    service.client.close()


@pytest.mark.long
def test_repeated_request_replays_the_response(service: Service) -> None:
    responses = [service.top_up("click-1") for _ in range(3)]
    assert [(response.status_code, response.json()) for response in responses] == [
        (201, {"wallet_id": "w1", "balance_cents": 15000})
    ] * 3
    assert [response.headers.get("Idempotency-Replayed") for response in responses] == [None, "true", "true"]
    assert service.top_up("click-2").json()["balance_cents"] == 20000
    assert service.top_up("click-1", wallet="w2").json()["balance_cents"] == 5000
    assert (service.balances, service.events) == ({"w1": 20000, "w2": 5000}, 3)


@pytest.mark.long
def test_concurrent_requests_credit_once_and_receive_equal_responses(service: Service) -> None:
    with ThreadPoolExecutor(5) as pool:
        with service.wallets_locked():
            clicks = [pool.submit(service.top_up, "click-1") for _ in range(5)]
            service.wait_until_blocked(5)
        responses = [click.result(60) for click in clicks]
    assert {(response.status_code, response.text) for response in responses} == {
        (201, '{"wallet_id":"w1","balance_cents":15000}')
    }
    assert sorted(response.headers.get("Idempotency-Replayed", "") for response in responses) == ["", *["true"] * 4]
    assert (service.balances, service.events) == ({"w1": 15000}, 1)


@pytest.mark.long
def test_invalid_request_stores_no_key(service: Service) -> None:
    assert service.top_up("click-1", amount=-1).status_code == 422
    assert service.client.post("/wallets/w1/top-ups", json={"amount_cents": 1}).status_code == 422
    assert service.top_up("").status_code == 422
    assert service.webhook("evt\x00").status_code == 400
    rejected = service.webhook("")
    assert rejected.status_code == 400
    assert "key" in rejected.json()["detail"]
    assert (service.rows("SELECT FROM processed_messages"), service.events) == ([], 0)
    assert service.top_up("click-1").status_code == 201
    assert service.top_up("click-1", amount=5001).status_code == 422
    assert service.balances == {"w1": 15000}


@pytest.mark.long
def test_repeated_webhook_credits_once(service: Service) -> None:
    with ThreadPoolExecutor(3) as pool:
        with service.wallets_locked():
            calls = [pool.submit(service.webhook, "evt_1") for _ in range(3)]
            service.wait_until_blocked(3)
        assert {call.result(60).status_code for call in calls} == {204}
    assert service.webhook("evt_1").status_code == 204
    assert service.webhook("evt_2").status_code == 204
    assert (service.balances, service.events) == ({"w1": 20000}, 2)


@pytest.mark.long
def test_concurrent_schedulers_charge_the_fee_once(service: Service) -> None:
    with service.wallets_locked():
        both = [service.scheduler("2026-07") for _ in range(2)]
        service.wait_until_blocked(2)
    assert sorted(process.communicate(timeout=60)[0] for process in both) == [b"0\n", b"1\n"]
    assert (service.balances, service.events) == ({"w1": 9500}, 1)


@pytest.mark.long
def test_second_scheduler_charges_the_fee_if_the_first_crashes(service: Service) -> None:
    with service.wallets_locked():
        first = service.scheduler("2026-07")
        service.wait_until_blocked(1)
        second = service.scheduler("2026-07")
        service.wait_until_blocked(2)
        first.kill()
        assert first.communicate(timeout=60)[0] == b""
    assert second.communicate(timeout=60)[0] == b"1\n"
    assert (service.balances, service.events) == ({"w1": 9500}, 1)
