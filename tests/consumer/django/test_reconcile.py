"""``manage.py consumer reconcile``. A Django project always has an outbox of its own, which may be the wrong one."""

import psycopg
import pytest

from outbox import Event, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support.relay_harness import drain

pytestmark = [pytest.mark.long, pytest.mark.any_django]

HANDLERS = """
from consumer import Consumer
billing = Consumer("billing", topics=["orders"], database="default")
billing.on("placed")(lambda event: None)
"""


def test_another_services_topic_needs_its_database(project, migrated_databases, redis_url, prefix):
    project.module("handlers", HANDLERS)
    command = "consumer", "reconcile", "shop.handlers:billing"
    assert "nothing was compared" in project.forward(*command, check=False).stderr
    other_url = migrated_databases("outbox")
    with psycopg.connect(other_url) as connection:
        record(connection, Event(topic="orders", type="placed", payload={}))
    relay = Relay(RelaySettings(database_url=other_url, redis_url=redis_url, key_prefix=prefix))
    try:
        drain(relay)
    finally:
        relay.close()
    refused = project.forward(*command, check=False)
    assert (refused.returncode, "OUTBOX_DATABASE_URL" in refused.stderr) == (1, True)
    project.environment["OUTBOX_DATABASE_URL"] = other_url
    compared = project.forward(*command, check=False)
    assert (compared.returncode, "1 late" in compared.stdout) == (0, True)
