"""The payload limit of the SQL function `outbox_record`."""

from __future__ import annotations

import psycopg
import pytest

from outbox import Writer
from outbox.postgres import schema
from tests.support.recording import event, rows


@pytest.mark.long
def test_sql_function_limits_the_payload(url: str) -> None:
    call = "SELECT outbox_record('a', 'b', to_json(repeat(%s, %s)))"
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(call, ("x", 2**20 - 2))
        with connection.transaction():
            connection.execute("SET LOCAL outbox.max_payload_bytes = '2MB'")
            connection.execute(call, ("x", 2**20))
        for text, count in (("x", 2**20 - 1), ("é", 2**19)):
            with pytest.raises(psycopg.errors.CheckViolation, match="1048576") as refused:
                connection.execute(call, (text, count))
            assert refused.value.diag.constraint_name == "outbox_payload_size"
        with connection.transaction():
            Writer(max_payload_bytes=2**22).record(connection, event(payload="x" * 2**21))
    assert len(rows(url)) == 3


@pytest.mark.long
def test_upgrade_keeps_the_functions_privileges(empty_database_url: str) -> None:
    privileges = "SELECT proacl::text, prosecdef, obj_description(oid) FROM pg_proc WHERE proname = 'outbox_record'"
    with psycopg.connect(empty_database_url) as connection:
        for statement in schema.upgrade_statements("outbox"):
            connection.execute(statement.encode())
            if "SET version_num='outbox_0007'" in statement:
                connection.execute("REVOKE ALL ON FUNCTION outbox_record FROM PUBLIC")
                connection.execute("GRANT EXECUTE ON FUNCTION outbox_record TO pg_monitor")
                connection.execute("ALTER FUNCTION outbox_record SECURITY DEFINER")
                before = connection.execute(privileges).fetchall()
        assert connection.execute(privileges).fetchall() == before
