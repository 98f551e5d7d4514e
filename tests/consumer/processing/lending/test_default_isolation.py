"""Under a strict ``default_transaction_isolation``, only handlers run at that level."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import psycopg
import pytest

from consumer import Consumer
from consumer.processing.processor import Processor
from outbox.postgres import connections
from tests.support.bank import delivery
from tests.support.bouncer import Bouncer
from tests.support.waiting import eventually

LEVEL = "SELECT current_setting('transaction_isolation')"
RECORD_LEVELS = """
    CREATE TABLE levels (level text);
    CREATE FUNCTION record_level() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN INSERT INTO levels VALUES (current_setting('transaction_isolation')); RETURN NULL; END $$;
    CREATE TRIGGER level AFTER INSERT OR UPDATE ON message_failures FOR EACH ROW EXECUTE FUNCTION record_level()
"""


@pytest.mark.long
@pytest.mark.parametrize(("level", "pooled"), [("serializable", True), ("repeatable read", False)])
def test_only_handlers_keep_the_default(
    database_url: str, own_bouncer: Callable[..., Bouncer], level: str, pooled: bool
) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(f"ALTER DATABASE {connection.info.dbname} SET default_transaction_isolation = '{level}'")
        connection.execute(RECORD_LEVELS)
    url = database_url
    if pooled:
        url = urlsplit(own_bouncer(url, pool_size=1).url)._replace(path=urlsplit(url).path).geturl()
    with connections.connect(url, "test", "direct", autocommit=True) as ours:
        assert ours.execute(LEVEL).fetchone() == ("read committed",)
        with ours.transaction():
            assert ours.execute(LEVEL).fetchone() == ("read committed",)
    consumer, seen = Consumer("bank", topics=["bank"]), []

    @consumer.on("paid", raw=True)
    def fail(event, connection):
        seen.append(connection.execute(LEVEL).fetchone()[0])
        raise ValueError

    engine = connections.engine(url, "test")
    processor = Processor(consumer, engine)
    assert processor.process([delivery("paid"), delivery("unknown")]) == ["retry", "parked"]
    leased = eventually(lambda: processor.gateway.lease(10, 10)[0])
    assert processor.process(leased) == ["retry"]
    engine.dispose()
    assert seen == [level, level]
    with psycopg.connect(database_url) as connection:
        assert connection.execute("SELECT DISTINCT level FROM levels").fetchall() == [("read committed",)]


def test_statement_is_repeated_if_the_default_changes_later(database_url: str) -> None:
    insert = "INSERT INTO outbox_epoch (epoch) VALUES (2) ON CONFLICT DO NOTHING"
    with connections.connect(database_url, "test", autocommit=True) as ours, ThreadPoolExecutor(1) as pool:
        ours.execute("SET default_transaction_isolation = serializable")
        with psycopg.connect(database_url) as other:
            other.execute(insert)
            second = pool.submit(ours.execute, insert)
            blocked = "SELECT pg_blocking_pids(%s) <> '{}'"
            eventually(lambda: other.execute(blocked, (ours.info.backend_pid,)).fetchone() == (True,))
        assert second.result().rowcount == 0
