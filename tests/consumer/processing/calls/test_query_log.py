"""With Django's ``DEBUG``, each call starts with an empty query log, as a request does."""

import pytest
from asgiref.sync import sync_to_async
from django.db import connection
from django.test.utils import CaptureQueriesContext, override_settings

from consumer import Consumer
from consumer.testing import Rehearsal
from outbox import Event
from tests.consumer.processing.application import run

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("django_database_url")]


def query(event):
    """Execute a query, and return the log."""
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {event.payload:d}")
    return [each["sql"] for each in connection.queries]


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("database", ["default", None])
@pytest.mark.parametrize("transaction", [True, False], ids=["transaction", "autocommit"])
def test_log_has_only_the_queries_of_the_call(bank, transaction, database, is_async):
    logs = []

    def handle(event):
        logs.append([sql for sql in query(event) if sql.startswith("SELECT")])

    def query_and_close(event):
        handle(event)
        connection.close()  # the shared thread outlasts the test's database

    async def handle_async(event):
        await sync_to_async(handle if database else query_and_close)(event)

    consumer = Consumer("bank", queues=["bank"], database=database)
    handlers = [handle_async if is_async else handle] * 3
    with override_settings(DEBUG=True):
        assert run(bank, consumer, *handlers, transaction=transaction) == ["applied"] * 3
    assert logs == [["SELECT 0"], ["SELECT 1"], ["SELECT 2"]]


@pytest.mark.parametrize("debug", [True, False])
def test_test_can_count_the_queries_of_several_calls(debug):
    consumer = Consumer("bank", topics=["bank"], database="default")
    consumer.on("e")(query)
    events = [Event(topic="bank", type="e", key="k", payload=number) for number in range(3)]
    with override_settings(DEBUG=debug), CaptureQueriesContext(connection) as captured:
        query(events[0])
        Rehearsal(consumer).deliver(*events[1:], shuffled=False)
    assert [each["sql"] for each in captured if "SELECT" in each["sql"]] == ["SELECT 0", "SELECT 1", "SELECT 2"]
