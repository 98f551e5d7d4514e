"""Pauses between tries while a server is away."""

from __future__ import annotations

import logging
from functools import partial

import psycopg
import pytest

from outbox.errors import SettingsError, TransportUnavailable
from outbox.relay import _worth_retrying as worth_the_relays_retry
from outbox.retry import Stop, retry_until_done


class Hurried(Stop):
    """Writes down how long it was to wait, and does not."""

    def __init__(self) -> None:
        super().__init__()
        self.pauses: list[float] = []

    def wait(self, seconds: float) -> bool:
        self.pauses.append(seconds)
        return False


def pauses(tries: int) -> list[float]:
    """Between so many tries, of which the last one succeeds."""
    stopping, left = Hurried(), iter(range(tries, 0, -1))

    def call() -> None:
        if next(left) > 1:
            raise ConnectionError

    retry_until_done(
        call, worth_retrying=lambda _: True, longest_pause_seconds=1.0, stopping=stopping, failed=lambda _: None,
        log=logging.getLogger("test"), who="test",
    )  # fmt: skip
    return stopping.pauses


@pytest.mark.parametrize(
    ("error", "again"),
    [
        (psycopg.OperationalError("refused"), True), (TransportUnavailable("gone", "ConnectionError"), True),
        (SettingsError("wrong"), False), (KeyError("a mistake of ours"), False),
    ],
)  # fmt: skip
def test_a_relay_tries_again_what_may_mend_itself(error: Exception, again: bool) -> None:
    assert worth_the_relays_retry(error) is again


def test_o_51_pauses_grow_to_the_longest_and_no_two_processes_keep_in_step() -> None:
    many = [pauses(40) for _ in range(50)]
    for found in many:
        for number, pause in enumerate(found):
            whole = min(0.05 * 2**number, 1.0)
            assert 0.75 * whole <= pause <= whole
    for some in zip(*many, strict=True):
        assert max(some) - min(some) > 0.1 * max(some)
    assert len({round(sum(found), 1) for found in many}) > 5, "nor do they come back together"


def test_who_is_stopped_in_an_outage_does_not_say_that_he_goes_on(caplog: pytest.LogCaptureFixture) -> None:
    def call(stopping: Stop, *, stops: bool) -> None:
        if not caplog.records:
            raise ConnectionError
        if stops:
            stopping.set()

    for stops in (False, True):
        caplog.clear()
        stopping = Hurried()
        retry_until_done(
            partial(call, stopping, stops=stops), worth_retrying=lambda _: True, longest_pause_seconds=1.0, stopping=stopping,
            failed=lambda _: None, log=logging.getLogger("test"), who="test",
        )  # fmt: skip
        actions = [vars(record)["action"] for record in caplog.records]
        assert actions == (["test_waits"] if stops else ["test_waits", "test_goes_on"])
