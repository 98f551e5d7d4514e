"""An `on_dead` callback that kills its process."""

from __future__ import annotations

import pytest

from consumer.processing.failures.policy import MAX_CALLBACK_STARTS
from tests.support.consumer_harness import ConsumerHarness, logged
from tests.support.waiting import eventually

HANDLERS = """
import os, signal
from consumer import Consumer, Reject

wallet = Consumer("ledger", topics=["accounts"])

def note(step):
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(step + "\\n")

@wallet.on("credited")
def credit(event, session):
    note("handler")
    raise Reject("no")

@wallet.on_dead(raw=True)
def mark_failed(event, failure, connection):
    note("callback")
    connection.execute("INSERT INTO public.effects VALUES (%s, 1)", (event.id,))
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.long
def test_dead_letter_is_kept(site: ConsumerHarness) -> None:
    site.tracebacks = 1 + MAX_CALLBACK_STARTS
    site.hand_out(HANDLERS)
    site.add(1)
    site.consumer(CONSUMER_PROCESSES="2", CONSUMER_LOG_FORMAT="json", CONSUMER_CLAIM_SECONDS="600")
    eventually(lambda: site.dead() and len(logged(site, "on_dead_failed")) == MAX_CALLBACK_STARTS, timeout_seconds=120)
    with site.connect() as connection:
        assert connection.execute("SELECT reason FROM public.dead_letters").fetchall() == [("rejected",)]
        assert not connection.execute("SELECT FROM public.effects").rowcount
    assert site.starts.read_text().split() == ["handler"] + ["callback"] * MAX_CALLBACK_STARTS
