"""The documented hang for which the soak's handlers have a timeout: in a statement that the driver is preparing."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from tests.consumer.processing.test_barrier import server as server
from tests.consumer.processing.test_hangs import process_until
from tests.consumer.processing.test_hangs import system as system
from tests.support.restore import records
from tests.support.waiting import eventually
from tests.support.watchdog import questions as questions

pytestmark = [
    pytest.mark.extended,
    # psycopg prepares a statement in its sixth execution, and asyncpg in its first.
    pytest.mark.parametrize(("system", "preparing"), [("own", 6), ("psycopg", 6), ("asyncpg", 1)], indirect=["system"]),
]
_MARKER = "the reply is lost"
#: Twice the time after which `questions` lets the watchdog take an idle backend for a lost statement.
_UNDETECTED_SECONDS = 4


def deafen_in_execution(system, number):
    """Make the handler's first call repeat a statement, and lose the result of that execution."""

    def repeat(session):
        if len(system.calls) == 1:
            for value in [""] * (number - 1) + [_MARKER]:
                session.execute(text("SELECT length(:value)"), {"value": value})

    def deafen(_count):
        system.proxy.deafen()

    system.first = repeat
    system.proxy.cut_at(_MARKER.encode(), deafen)


def test_hang_in_a_prepared_statement_is_detected(system, preparing, questions, caplog):
    worker = system.worker()
    deafen_in_execution(system, preparing + 1)
    system.publish(1)
    process_until(system, worker, 1)
    assert system.calls == [1, 1]
    assert records(caplog, "connection_dropped")


def test_hang_after_the_reply_to_the_preparation_is_not_detected(system, preparing, questions, caplog):
    worker = system.worker()
    deafen_in_execution(system, preparing)
    system.publish(1)
    with ThreadPoolExecutor(1) as executor:
        processing = executor.submit(process_until, system, worker, 1)
        try:
            eventually(lambda: questions)
            time.sleep(_UNDETECTED_SECONDS)
            assert not processing.done()
            assert not records(caplog, "connection_dropped")
            assert system.query("SELECT pid FROM pg_locks WHERE relation = 'processed_messages'::regclass")
        finally:
            system.proxy.cut()
        processing.result()
    assert system.calls == [1, 1]
