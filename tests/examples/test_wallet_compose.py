"""The demo of compose.yaml checks real results and names the service that fails. No container is needed."""

from __future__ import annotations

import runpy
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from types import SimpleNamespace

import pytest

from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from examples.wallet import compose
from outbox.relay import Relay
from outbox.settings import RelaySettings

pytestmark = pytest.mark.long

POLLS = 10


@pytest.fixture(autouse=True)
def _environment(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", prefix)
    runpy.run_module("examples.wallet.payments.migrate", run_name="__main__")


@pytest.fixture
def relay() -> Iterator[Relay]:
    with closing(Relay(RelaySettings())) as relay:
        yield relay


@pytest.fixture
def worker(wallet) -> Iterator[Worker]:
    with closing(Worker(wallet, ConsumerSettings(block_seconds=0.05))) as worker:
        yield worker


@pytest.fixture
def run_demo(monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """Run the demo. Each service does one round between two polls, and the wait ends after `POLLS` of them."""

    def run(*services: Relay | Worker) -> int:
        def sleep(_seconds: float) -> None:
            for service in services:
                service.run_once()

        clock = count(step=compose.WAIT_SECONDS / POLLS)
        monkeypatch.setattr(compose, "time", SimpleNamespace(monotonic=clock.__next__, sleep=sleep))
        return compose.main()

    return run


def test_demo_can_run_twice(run_demo, relay, worker, capsys) -> None:
    assert run_demo(relay, worker) == 0, capsys.readouterr()
    assert run_demo(relay, worker) == 0, capsys.readouterr()


def test_wrong_balance_fails_the_demo(run_demo, relay, worker, monkeypatch, capsys) -> None:
    monkeypatch.setattr(compose, "PAYMENT_HALALA", 7000)
    assert run_demo(relay, worker) == 1
    assert "expected 250.00   actual 350.00   DIFFERS" in capsys.readouterr().out


def test_missing_relay_is_named(run_demo, worker, capsys) -> None:
    assert run_demo(worker) == 2
    assert "docker compose logs relay" in capsys.readouterr().err


def test_missing_consumer_is_named(run_demo, relay, capsys) -> None:
    assert run_demo(relay) == 2
    assert "docker compose logs consumer" in capsys.readouterr().err


def test_unavailable_valkey_is_named(run_demo, own_valkey, monkeypatch, capsys) -> None:
    valkey = own_valkey()
    monkeypatch.setenv("REDIS_URL", valkey.url)
    valkey.stop()
    assert run_demo() == 2
    assert "docker compose logs valkey" in capsys.readouterr().err
