"""Retry backoff while a server is unavailable."""

from __future__ import annotations

import logging
import threading
from functools import partial

import psycopg
import pytest

from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError, TransportUnavailable
from outbox.relay.loop import is_retryable
from outbox.retry import Stop, retry_until_done


class RecordingStop(Stop):
    """Records requested delays without waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.pauses: list[float] = []

    def wait(self, seconds: float) -> bool:
        self.pauses.append(seconds)
        return False


def pauses(tries: int) -> list[float]:
    """Return the delays between attempts, of which the last succeeds."""
    stopping, left = RecordingStop(), iter(range(tries, 0, -1))

    def call() -> None:
        if next(left) > 1:
            raise ConnectionError

    retry_until_done(
        call, is_retryable=lambda _: True, max_delay_seconds=1.0, stopping=stopping, failed=lambda _: None,
        log=logging.getLogger("test"), component="test",
    )  # fmt: skip
    return stopping.pauses


@pytest.mark.parametrize(
    ("error", "again"),
    [
        (psycopg.OperationalError("refused"), True), (TransportUnavailable("gone", "ConnectionError"), True),
        (SettingsError("wrong"), False), (KeyError("a mistake of ours"), False),
    ],
)  # fmt: skip
def test_relay_retries_transient_errors(error: Exception, again: bool) -> None:
    assert is_retryable(error) is again


@pytest.mark.core
def test_default_delays_bound_recovery_at_five_seconds() -> None:
    """tests/faults/test_recovery.py tests the recovery itself, with shorter delays."""
    delays = ("redis_timeout_seconds", "backoff_max_seconds", "block_seconds")
    assert sum(ConsumerSettings.model_fields[name].default for name in delays) <= 5


def test_backoff_grows_to_the_maximum_with_jitter() -> None:
    many = [pauses(40) for _ in range(50)]
    for found in many:
        for number, pause in enumerate(found):
            whole = min(0.05 * 2**number, 1.0)
            assert 0.75 * whole <= pause <= whole
    for some in zip(*many, strict=True):
        assert max(some) - min(some) > 0.1 * max(some)
    assert len({round(sum(found), 1) for found in many}) > 5, "nor do they come back together"


def test_stop_during_an_outage_does_not_log_recovery(caplog: pytest.LogCaptureFixture) -> None:
    def call(stopping: Stop, *, stops: bool) -> None:
        if not caplog.records:
            raise ConnectionError
        if stops:
            stopping.set()

    for stops in (False, True):
        caplog.clear()
        stopping = RecordingStop()
        retry_until_done(
            partial(call, stopping, stops=stops),
            is_retryable=lambda _: True,
            max_delay_seconds=1.0,
            stopping=stopping,
            failed=lambda _: None,
            log=logging.getLogger("test"),
            component="test",
        )
        actions = [vars(record)["action"] for record in caplog.records]
        assert actions == (["test_waits"] if stops else ["test_waits", "test_goes_on"])


def test_wait_returns_although_its_time_has_passed_before_it_blocks():
    results = []
    thread = threading.Thread(target=lambda: results.extend(Stop().wait(1e-6) for _ in range(5000)), daemon=True)
    thread.start()
    thread.join(100)
    assert results == [False] * 5000


def test_repeated_stop_requests_end_every_wait():
    stopping = Stop()
    threading.Timer(0.01, lambda: (stopping.set(), stopping.set(), stopping.set())).start()
    assert stopping.wait(3600)
    assert stopping.wait(3600)
