"""Installations that share servers are isolated by their key prefix and their schema or database."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import psycopg
import pytest
from psycopg import sql

from consumer.operations.doctor import examine as examine_consumer
from consumer.settings import ConsumerSettings
from outbox import Writer
from outbox.diagnostics.monitoring import status
from outbox.doctor import Finding, examine
from outbox.operations.admin import drop_group
from outbox.postgres import schema as schemas
from outbox.settings import RelaySettings
from tests.support.relay_harness import RelayHarness, ledger
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


class Tenant:
    """An installation with its own schema, key prefix, relay and consumer."""

    def __init__(self, name: str, harness: RelayHarness, prefix: str) -> None:
        self.schema, self.prefix, self._harness = name, f"{prefix}{name}:", harness
        for branch in ("outbox", "consumer"):
            schemas.upgrade(harness.database_url, branch, schema=name)  # type: ignore[arg-type]
        environment = {
            "OUTBOX_SCHEMA": name,
            "CONSUMER_SCHEMA": name,
            "OUTBOX_KEY_PREFIX": self.prefix,
            "OUTBOX_TRIM_SECONDS": "0.2",
            "OUTBOX_STREAM_KEEP_SECONDS": "0",
            "CONSUMER_CHECK_SECONDS": "0.2",
            "CONSUMER_BLOCK_SECONDS": "0.2",
            "CONSUMER_BACKOFF_MAX_SECONDS": "0.2",
        }
        self.relay = harness.start(**environment)
        self.consumer = harness.start("consumer", "run", "tests.support.relay_harness:ledger", **environment)

    def suspend_relay_and_lock(self, blocker: psycopg.Connection[Any]) -> bool:
        """Suspend the relay, and take the table and maintenance locks. Resume it and return False if it holds one."""
        self.relay.send_signal(signal.SIGSTOP)
        tables = [sql.Identifier(self.schema, name) for name in ("outbox", "outbox_batch", "processed_messages")]
        try:
            blocker.execute("SET LOCAL lock_timeout = '200ms'")
            blocker.execute(sql.SQL("LOCK TABLE {} IN ACCESS EXCLUSIVE MODE").format(sql.SQL(", ").join(tables)))
            maintenance = f"partitions {self.schema} outbox"
            blocker.execute("SELECT pg_advisory_xact_lock(hashtextextended(%s, 0))", (maintenance,))
        except psycopg.errors.LockNotAvailable:
            blocker.rollback()
            self.relay.send_signal(signal.SIGCONT)
            return False
        return True

    def settings(self) -> RelaySettings:
        return RelaySettings(**self._connection_options())

    def consumer_settings(self) -> ConsumerSettings:
        return ConsumerSettings(**self._connection_options())

    def _connection_options(self) -> dict[str, Any]:
        harness = self._harness
        return {
            "database_url": harness.database_url,
            "redis_url": harness.redis_url,
            "schema_name": self.schema,
            "key_prefix": self.prefix,
        }

    @property
    def key(self) -> str:
        return f"{self.prefix}{{accounts}}"

    def write(self, number: int) -> list[str]:
        """Both tenants use the same topic and keys."""
        events = [self._harness.event() for _ in range(number)]
        with self._harness.db.transaction():
            Writer(schema=self.schema).record(self._harness.db, *events)
        return [str(event.id) for event in events]

    def processed_ids(self) -> set[str]:
        query = sql.SQL("SELECT event_id::text FROM {}").format(sql.Identifier(self.schema, "processed_messages"))
        return {row[0] for row in self._harness.db.execute(query)}


@pytest.fixture(params=["two schemas", pytest.param("two databases", marks=pytest.mark.extended)])
def harnesses(
    request: pytest.FixtureRequest, empty_databases: Callable[[], str], redis_url: str
) -> Iterator[tuple[RelayHarness, RelayHarness]]:
    """One harness per tenant. Tenants that share a database share the harness."""
    with ExitStack() as stack:
        number = 1 if request.param == "two schemas" else 2
        created = [stack.enter_context(RelayHarness(empty_databases(), redis_url)) for _ in range(number)]
        for each in created:
            each.make_tables()
        yield created[0], created[-1]


def levels(findings: list[Finding], code: str) -> set[str]:
    return {finding.level for finding in findings if finding.code == code}


def test_faults_in_one_tenant_do_not_affect_another(
    harnesses: tuple[RelayHarness, RelayHarness], prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first tenant's relay is suspended while another session holds its table and maintenance locks."""
    harness = harnesses[0]
    one, two = Tenant("one", harness, prefix), Tenant("two", harnesses[1], prefix)

    def effects() -> Counter[str]:
        return sum((each.effects() for each in set(harnesses)), Counter())

    first, second = one.write(20), two.write(30)
    eventually(lambda: effects() == Counter(first + second))
    assert (one.processed_ids(), two.processed_ids()) == (set(first), set(second))

    one.consumer.send_signal(signal.SIGTERM)
    assert one.consumer.wait(60) == 0
    late = one.write(5)
    eventually(lambda: harness.redis.xinfo_groups(one.key)[0]["lag"] == 5, message="published to the first tenant")
    eventually(lambda: harness.redis.xlen(one.key) == 5, message="the first tenant's stream is trimmed")
    eventually(lambda: harness.redis.xlen(two.key) == 0, message="the second tenant's stream is trimmed")
    assert harness.redis.xlen(one.key) == 5, "the first tenant's unread entries are retained"

    blocker = harness.connect()
    eventually(lambda: one.suspend_relay_and_lock(blocker))
    more = two.write(5)
    eventually(lambda: effects() == Counter(first + second + more))
    eventually(lambda: harness.redis.xlen(two.key) == 0)
    blocker.rollback()

    harness.redis.xgroup_destroy(one.key, ledger.name)
    assert levels(examine(one.settings()), "group-missing") == {"warning"}
    assert levels(examine(two.settings()), "group-missing") == set()
    assert levels(examine_consumer(ledger, one.consumer_settings()), "group-missing") == {"warning"}
    assert levels(examine_consumer(ledger, two.consumer_settings()), "group-missing") == set()
    harness.redis.xgroup_create(one.key, ledger.name, id="0")

    assert (status(one.settings()).relays, status(two.settings()).relays) == (1, 1)
    monkeypatch.setattr("outbox.operations.admin._DROP_DELAY_SECONDS", 0.02)
    drop_group(two.settings(), ledger.name, force=True)
    assert [group.name for stream in status(one.settings()).streams for group in stream.groups] == [ledger.name]

    one.relay.send_signal(signal.SIGCONT)
    one.consumer = harness.start(
        "consumer", "run", "tests.support.relay_harness:ledger", CONSUMER_SCHEMA="one", OUTBOX_KEY_PREFIX=one.prefix
    )
    eventually(lambda: effects() == Counter(first + second + more + late))
    eventually(lambda: one.processed_ids() == set(first + late))
    assert two.processed_ids() == set(second + more)
