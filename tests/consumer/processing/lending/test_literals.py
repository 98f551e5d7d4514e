"""Ledger statements carry their values, except payloads, as literals on the application's connection."""

import psycopg
import pytest
from hypothesis import given
from hypothesis import strategies as st

from consumer.ledger.bound_values import as_parameters, as_settings
from consumer.ledger.statements import PAYLOAD, with_bound_payload, with_literals
from tests.support.properties import seeded

TEXT = st.text(st.sampled_from("a'\"\\%s$1{},;- \n\té😀")) | st.just("NULL")
VALUES = st.one_of(
    st.tuples(st.just("text"), TEXT | st.none()),
    st.tuples(st.just("text[]"), st.lists(TEXT)),
    st.tuples(st.just("bigint"), st.integers(-(2**63) + 1, 2**63 - 1)),
    st.tuples(st.just("bigint[]"), st.lists(st.integers(0, 2**63 - 1))),
    st.tuples(st.just("float8"), st.floats(0, 1e6)),
    st.tuples(st.just("uuid"), st.uuids()),
)


@pytest.mark.long
@pytest.mark.parametrize("standard_strings", ["on", "off"])
def test_values_survive(postgres_url, standard_strings):
    with psycopg.connect(postgres_url, options=f"-c standard_conforming_strings={standard_strings}") as connection:

        @seeded(200)
        @given(VALUES)
        def check(case):
            kind, value = case
            assert connection.execute(with_literals(f"SELECT %s::{kind}", [value])).fetchone() == (value,)

        @seeded(100)
        @given(TEXT | st.lists(st.binary() | TEXT.map(str.encode)))
        def check_payload(payload):
            marked = with_bound_payload("SELECT %(payload)s", {PAYLOAD: payload})
            assert psycopg.RawCursor(connection).execute(*as_parameters(marked)).fetchone() == (payload,)
            storing, statement = as_settings(marked)
            connection.execute(storing)
            assert connection.execute(statement).fetchone() == (payload,)

        check()
        check_payload()
