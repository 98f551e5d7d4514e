"""Round trips to PostgreSQL, counted in libpq's protocol trace."""

import sys

import pytest

from consumer import Consumer, Execute, Order
from consumer.processing.processor import Processor
from tests.support.bank import ADD_NOTE, delivery


@pytest.mark.skipif(sys.platform != "linux", reason="psycopg supports tracing only on Linux")
@pytest.mark.parametrize(
    ("order", "returned", "has_deferred_constraint", "expected"),
    [
        (Order.ANY, False, False, 3),
        (Order.LATEST, False, False, 3),
        (Order.NEXT, False, False, 4),
        (Order.ANY, False, True, 3),
        (Order.ANY, True, False, 2),
    ],
)
def test_round_trips_of_a_lone_event(bank, tmp_path, order, returned, has_deferred_constraint, expected):
    if not has_deferred_constraint:
        bank.connection.execute("DROP TABLE entries")
    consumer, engine = Consumer("bank", topics=["bank"]), bank.engine()

    @consumer.on("noted", order=order)
    def note(event, session):
        return (Execute if returned else session.execute)(ADD_NOTE, {"body": "x"})

    processor = Processor(consumer, engine)
    for version in range(1, 10):  # prepares the statements
        processor.process([delivery("noted", version=version)])
    with engine.connect() as connection:
        pgconn = connection.connection.driver_connection.pgconn
    with (tmp_path / "trace").open("wb") as trace:
        pgconn.trace(trace.fileno())
        try:
            assert processor.process([delivery("noted", version=10)]) == ["applied"]
        finally:
            pgconn.untrace()
    assert (tmp_path / "trace").read_bytes().count(b"ReadyForQuery") == expected
