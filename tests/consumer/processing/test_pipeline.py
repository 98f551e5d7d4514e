"""The pipeline binds values as psycopg does, and attributes each error to its statement."""

import uuid
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import psycopg
import pytest
from psycopg.types.json import Jsonb

from consumer.processing.sql.pipeline import Pipeline, Statement, bind

VALUES = [
    None, True, 1, 2**40, 10**30, 0.1, Decimal("0.10"), "50% 'off' $1 %s ر", b"\x00\xff", [1, 2], ["a", None],
    uuid.UUID(int=7), datetime(2026, 1, 2, tzinfo=UTC), timedelta(days=1), Jsonb({"a": [1]}), "x" * 3_000_000,
]  # fmt: skip


@pytest.fixture(params=[5, None], ids=["prepared", "unprepared"])
def raw(request, postgres_url):
    with psycopg.connect(postgres_url, autocommit=True, prepare_threshold=request.param) as connection:
        yield connection


@pytest.mark.long
def test_values_arrive_as_with_psycopg(raw):
    pipeline = Pipeline(raw)
    for value in VALUES:
        for query, parameters in [
            ("SELECT concat(%s::text, '%%s', %s::text)", (value, "b")),
            ("SELECT concat(%(b)s::text, %(a)s::text, %(b)s::text)", {"a": "a", "b": value, "unused": object()}),
        ]:
            [result], error = pipeline.execute([bind(raw.cursor(), query, parameters)])
            assert (result.get_value(0, 0).decode(), error) == (raw.execute(query, parameters).fetchone()[0], None)
    ours = raw.execute("SELECT FROM pg_prepared_statements WHERE starts_with(name, 'consumer_')").rowcount
    assert bool(ours) == (raw.prepare_threshold is not None)


def test_unusual_placeholders_are_left_to_psycopg(raw):
    unusual = [("%b", (1,)), ("5 % 2, %s", (1,)), ("%s", (1, 2)), ("%s", {"a": 1}), ("%(a)s", (1,)), ("%s", "a")]
    assert [bind(raw.cursor(), f"SELECT {text}", parameters) for text, parameters in unusual] == [None] * len(unusual)


@pytest.mark.parametrize(
    ("failing", "kind"),
    [(b"SELECT 1 / $1::int", psycopg.errors.DivisionByZero), (b"SELEC $1", psycopg.errors.SyntaxError)],
)
def test_results_stop_at_the_failing_statement(raw, failing, kind):
    pipeline = Pipeline(raw)
    first, last = Statement(b"SELECT $1::int", [b"1"]), Statement(b"SELECT $1::text", [b"a"])
    results, error = pipeline.execute([first, Statement(failing, [b"0"]), last])
    assert (len(results), type(error)) == (1, kind)
    assert [result.get_value(0, 0) for result in pipeline.execute([first, last])[0]] == [b"1", b"a"]


def test_a_terminated_connection_is_reported_and_closed(raw):
    results, error = Pipeline(raw).execute([Statement(b"SELECT pg_terminate_backend(pg_backend_pid())")])
    assert isinstance(error, psycopg.OperationalError)
    assert (results, raw.closed) == ([], True)
