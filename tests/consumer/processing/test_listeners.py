"""Listeners on all SQLAlchemy engines and sessions are installed once, for consumers that need them."""

import subprocess
import sys

import pytest

_PROGRAM = """
import os, sys
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

def count():
    engine = create_engine("sqlite://")
    targets = engine, engine.dialect, Session()
    return sum(len(getattr(each.dispatch, name)) for each in targets for name in each.dispatch._event_names)

before = count()
import consumer, consumer.testing, consumer.worker, outbox
from consumer import Consumer
from consumer.background import BackgroundServices
from consumer.settings import ConsumerSettings
from consumer.testing import Rehearsal
from consumer.worker import Worker

shop = Consumer("shop", topics=["orders"], database=create_engine("sqlite://"))
shop.on("placed")(lambda event: None)
own = Consumer("own", topics=["orders"])
own.on("placed")(lambda event, session: None)
jobs = Consumer("jobs", queues=["mail"])
jobs.job("send")(lambda job: None)
settings = ConsumerSettings(database_url="postgresql:///unused?host=/nonexistent", redis_url="unix:///nonexistent")
for expression in sys.argv[1:]:  # listeners cannot be removed, so each expression needs a process
    if not os.fork():
        for _ in range(3):
            print(count() - before, end=" ")
            eval(expression)
        print(flush=True)
        os._exit(0)
    os.wait()
"""
#: The number of listeners that each expression adds.
_ADDED = {
    "Worker(own, settings), Worker(shop, settings)": 6,
    "Worker(own, settings)": 6,
    "Rehearsal(shop)": 6,
    "BackgroundServices(jobs, shop)": 6,
    "Worker(jobs, settings), BackgroundServices(shop, enabled=False), BackgroundServices()": 0,
}


@pytest.mark.long
def test_listeners_are_installed_on_first_need() -> None:
    done = subprocess.run([sys.executable, "-c", _PROGRAM, *_ADDED], capture_output=True, text=True)
    counts = dict(zip(_ADDED, map(str.strip, done.stdout.splitlines()), strict=False))
    assert counts == {expression: f"0 {added} {added}" for expression, added in _ADDED.items()}, done.stderr
