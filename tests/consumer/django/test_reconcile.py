"""``manage.py consumer reconcile``. A Django project always has an outbox of its own, which may be the wrong one."""

import psycopg
import pytest

from outbox import Event, record
from outbox.postgres import schema as schemas
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support.relay_harness import drain

pytestmark = [pytest.mark.long, pytest.mark.any_django]

HANDLERS = """
from consumer import Consumer
billing = Consumer("billing", topics=["orders"], database="default")
billing.on("placed")(lambda event: None)
"""


def test_another_services_topic_needs_its_database(project, empty_database_url, redis_url, prefix):
    project.module("handlers", HANDLERS)
    command = "consumer", "reconcile", "shop.handlers:billing"
    assert "nothing was compared" in project.manage(*command, check=False).stderr
    schemas.upgrade(empty_database_url, "outbox")
    with psycopg.connect(empty_database_url) as connection:
        record(connection, Event(topic="orders", type="placed", payload={}))
    relay = Relay(RelaySettings(database_url=empty_database_url, redis_url=redis_url, key_prefix=prefix))
    try:
        drain(relay)
    finally:
        relay.close()
    refused = project.manage(*command, check=False)
    assert (refused.returncode, "OUTBOX_DATABASE_URL" in refused.stderr) == (1, True)
    project.environment["OUTBOX_DATABASE_URL"] = empty_database_url
    compared = project.manage(*command, check=False)
    assert (compared.returncode, "1 late" in compared.stdout) == (0, True)
