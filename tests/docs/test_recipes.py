"""Run the recipes for erasing a person's events and adopting an existing deduplication table."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable
from contextlib import closing

import psycopg
import pytest
import redis

import consumer.cli
import outbox.cli
from consumer import Consumer, Envelope, Reject
from outbox import Event, record
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support import cached_cli
from tests.support.snippets import shown
from tests.support.stored_values import tables_containing
from tests.support.waiting import eventually

RETENTION = "docs/how-to/retention.md"
MIGRATION = "docs/how-to/existing-outbox.md"
EMAIL = "erase-me@example.com"


@pytest.fixture(autouse=True)
def environment(database_url: str, redis_url: str, prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    monkeypatch.setenv("OUTBOX_KEY_PREFIX", prefix)


def run_command(line: str) -> None:
    program, *arguments = shlex.split(line.removeprefix("$ "))
    result = cached_cli.invoke({"outbox": outbox.cli.app, "consumer": consumer.cli.app}[program], arguments)
    assert result.exit_code == 0, result.output


@pytest.mark.long
@pytest.mark.parametrize("redis_loses_data", [False, True])
def test_erasure_removes_payloads_and_preserves_other_events(
    redis_loses_data: bool, database_url: str, redis_url: str, prefix: str, outbox_run: Callable[..., Counter[str]]
) -> None:
    crm = Consumer("crm", topics=["customers"])
    applied = []

    @crm.on("customer.changed")
    def handle(event: Envelope, session: object) -> None:
        if not event.payload["valid"]:
            raise Reject(event.payload["email"])
        applied.append(event.key)

    exec(shown(RETENTION, "ignore-erased"), {"crm": crm})  # noqa: S102  # trusted documentation snippet
    with psycopg.connect(database_url) as connection:
        for key, email in (("c7", "keep-me@example.com"), ("c42", EMAIL)):
            for valid in (True, False):
                payload, headers = {"email": email, "valid": valid}, {"email": email}
                record(
                    connection,
                    Event(topic="customers", type="customer.changed", key=key, payload=payload, headers=headers),
                )
    assert outbox_run(crm) == {"applied": 2, "dead": 2}
    applied.clear()

    with psycopg.connect(database_url, autocommit=True) as connection:
        assert tables_containing(connection, EMAIL) == {"outbox", "dead_letters"}
        run_command("consumer waiting crm --key c42")
        connection.execute(shown(RETENTION, "erase").encode())
        run_command(shown(RETENTION, "discard"))
        assert tables_containing(connection, EMAIL) == set()
        assert tables_containing(connection, "keep-me@example.com") == {"outbox", "dead_letters"}

    with redis.Redis.from_url(redis_url) as client:
        stream = f"{prefix}{{customers}}"
        assert EMAIL in str(client.xrange(stream))
        if redis_loses_data:
            client.delete(*client.scan_iter(f"{prefix}*"))
        else:
            with closing(Relay(RelaySettings(stream_keep_seconds=0, trim_seconds=0.01))) as relay:

                def is_trimmed() -> bool:
                    relay.run_once()
                    return not client.xlen(stream)

                eventually(is_trimmed)
            run_command("outbox replay --topic customers --yes")
        assert outbox_run(crm) == {"duplicate": 2, "ignored": 2}
        assert EMAIL not in str(client.xrange(stream))
    assert applied == []


@pytest.mark.long
def test_adopted_ledger_skips_events_that_the_old_consumer_processed(
    database_url: str, outbox_run: Callable[..., Counter[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    produce = "INSERT INTO old_outbox (topic, type, key, payload) VALUES ('payments', 'payment.received', %s, '{}')"
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        connection.execute(shown(MIGRATION, "old").encode())
        connection.execute(shown(MIGRATION, "old-ledger").encode())
        connection.execute(produce, ["before-trigger"])
        run_command("outbox migrate")
        run_command(shown(MIGRATION, "migrate-ledger"))
        connection.execute(shown(MIGRATION, "id-trigger").encode())
        connection.execute(produce, ["processed"])
        connection.execute("INSERT INTO public.processed_messages SELECT id FROM old_outbox")
        connection.execute(produce, ["unprocessed"])
        assert [connection.execute(shown(MIGRATION, "import-ledger").encode()).rowcount for _ in range(2)] == [2, 0]

    applied = []
    wallet = Consumer("wallet", topics=["payments"])
    wallet.on("payment.received")(lambda event, session: applied.append(event.key))
    monkeypatch.setenv("CONSUMER_SCHEMA", "ledger")
    assert outbox_run(wallet) == {"duplicate": 1, "applied": 1}
    assert applied == ["unprocessed"]
    run_command("outbox status")
