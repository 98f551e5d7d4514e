"""Listeners on all SQLAlchemy engines and sessions are installed once, and never by an import."""

import subprocess
import sys

import pytest

_PROGRAM = """
import sys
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
settings = ConsumerSettings(database_url="postgresql:///unused?host=/nonexistent", redis_url="unix:///nonexistent")
for _ in range(3):
    print(count() - before)
    eval(sys.argv[1])
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("expression", "added"),
    [
        ("Worker(shop, settings)", "9"),
        ("Rehearsal(shop)", "9"),
        ("BackgroundServices(shop)", "9"),
        ("BackgroundServices(shop, enabled=False), BackgroundServices()", "0"),
    ],
)
def test_listeners_are_installed_on_first_need(expression: str, added: str) -> None:
    done = subprocess.run([sys.executable, "-c", _PROGRAM, expression], capture_output=True, text=True)
    assert done.stdout.split() == ["0", added, added], done.stderr
