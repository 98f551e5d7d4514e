"""The work of an operator's filter."""

from __future__ import annotations

import psycopg
import pytest

from consumer.ledger import Operations, Selection
from tests.support.reads import count_reads

_ROWS = 5000


@pytest.mark.long
@pytest.mark.parametrize(
    ("table", "column", "value"), [("dead_letters", "attempts, error", "1, ''"), ("message_failures", "topic", "'t'")]
)
def test_action_on_a_key_reads_only_its_rows(database_url: str, table: str, column: str, value: str) -> None:
    operations = Operations("wallet")
    selection = Selection(key="k7", blocked=False)
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(f"""
            INSERT INTO {table} (consumer, event_id, key, reason, stream, stream_id, fields, {column})
            SELECT 'wallet', gen_random_uuid(), 'k' || n, 'failed', 't', '1-0', '{{}}', {value}
            FROM generate_series(1, {_ROWS}) AS n
        """)  # noqa: S608 - only constants are interpolated
        connection.execute("ANALYZE")

        def select() -> None:
            assert len(list(operations.numbers(connection, selection, False, waiting=table != "dead_letters"))) == 1

        assert count_reads(connection, select) < _ROWS / 50


@pytest.mark.long
def test_selecting_waiting_events_does_not_read_the_ledger(database_url: str) -> None:
    with psycopg.connect(database_url) as connection:
        connection.execute("""
            WITH ledger AS (
                INSERT INTO processed_messages (consumer, event_id, outcome)
                SELECT 'wallet', gen_random_uuid(), 'waiting' FROM generate_series(1, 10) RETURNING event_id
            )
            INSERT INTO message_failures (consumer, event_id, topic, reason, stream, stream_id, fields)
            SELECT 'wallet', event_id, 't', 'failed', 't', '1-0', '{}' FROM ledger
        """)
        scans = """
            SELECT sum(seq_scan + idx_scan) FROM pg_stat_xact_user_tables WHERE relname LIKE 'processed_messages%'
        """
        before = connection.execute(scans).fetchall()
        assert Operations("wallet").kinds(connection, Selection(), 1, waiting=True) == [("failed", None, 10)]
        assert connection.execute(scans).fetchall() == before
