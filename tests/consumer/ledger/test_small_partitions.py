"""Expired ledger rows are deleted from small partitions, under the conditions that apply to dropping a partition."""

from __future__ import annotations

import secrets
import uuid
from datetime import UTC, datetime, timedelta

import pytest

from consumer.ledger import Ledger
from tests.support.ledger_retention import (
    age,
    aged_id,
    consume,
    create_partition,
    ledger_rows,
    relay,
    replay_all,
)
from tests.support.relay_harness import TOPIC, RelayHarness


def insert(harness: RelayHarness, id_days: float, processed_days: float, outcome: str = "applied") -> uuid.UUID:
    event_id = aged_id(id_days)
    harness.db.execute(
        "INSERT INTO public.processed_messages (consumer, event_id, outcome, processed_at) "
        "VALUES ('ledger', %s, %s, now() - %s * interval '1 day')",
        (event_id, outcome, processed_days),
    )
    return event_id


def purge(harness: RelayHarness, limit: int = 100) -> int:
    return Ledger("other").cleanup.delete_expired(harness.db, datetime.now(UTC) - timedelta(days=30), limit)


def remaining(harness: RelayHarness) -> set[uuid.UUID]:
    return {event_id for (event_id,) in harness.db.execute("SELECT event_id FROM public.processed_messages")}


def test_a_row_is_deleted_once_its_id_and_its_processing_have_expired(harness: RelayHarness) -> None:
    create_partition(harness, 34, 27), create_partition(harness, 27, 20)
    insert(harness, 30.01, 30.01)
    kept = {insert(harness, 29.99, 29.99), insert(harness, 33, 29.99), insert(harness, 29.99, 33)}
    kept.add(insert(harness, 25, 25))  # has the same ctid as the expired row
    assert purge(harness) == 1
    assert remaining(harness) == kept


def test_rows_that_are_still_needed_do_not_retain_the_others(harness: RelayHarness) -> None:
    create_partition(harness, 41, 34)
    kept = {insert(harness, 40, 40, outcome) for outcome in ("waiting", "cancelled")}
    retried, requeueable = insert(harness, 40, 40), insert(harness, 40, 40)
    harness.db.execute(
        "INSERT INTO public.message_failures (consumer, stream, stream_id, topic, event_id, fields, reason) "
        "VALUES ('ledger', 's', '1-0', 's', %s, '{}', 'failed')",
        (retried,),
    )
    harness.db.execute(
        "INSERT INTO public.dead_letters (consumer, stream, stream_id, event_id, reason, error, fields) "
        "VALUES ('ledger', 's', '1-0', %s, 'undecodable', '', '{}')",
        (requeueable,),
    )
    insert(harness, 40, 40)
    assert purge(harness) == 1
    assert remaining(harness) == kept | {retried, requeueable}


@pytest.mark.long
def test_the_limit_covers_all_partitions(harness: RelayHarness) -> None:
    create_partition(harness, 41, 34), create_partition(harness, 34, 27)
    for days in (50, 40, 40, 33, 33):
        insert(harness, days, days)
    assert [purge(harness, 2) for _ in range(4)] == [2, 2, 1, 0]


@pytest.mark.long
def test_large_and_unmanaged_partitions_keep_their_rows(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("consumer.ledger.retention._SMALL_PARTITION_BYTES", 8192)
    harness.db.execute(f"ALTER TABLE public.{create_partition(harness, 48, 41)} RENAME TO archive")
    create_partition(harness, 41, 34), create_partition(harness, 34, 27)
    kept = {insert(harness, 45, 45), *(insert(harness, 33, 33) for _ in range(200))}
    insert(harness, 40, 40)
    assert purge(harness, 1000) == 1
    assert remaining(harness) == kept


def test_no_privilege_on_the_partition_is_needed(harness: RelayHarness) -> None:
    role = f"cleaner_{secrets.token_hex(4)}"
    with harness.db.transaction(force_rollback=True):
        harness.db.execute(f"CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
        create_partition(harness, 34, 27)
        insert(harness, 33, 33)
        harness.db.execute(f"SET LOCAL ROLE {role}")
        assert purge(harness) == 1


@pytest.mark.long
def test_a_row_stays_while_its_event_can_be_replayed(harness: RelayHarness) -> None:
    harness.transport().open("silent", [TOPIC])  # retains the event in the outbox
    create_partition(harness, 50, 1)
    harness.write(id=aged_id(40))
    relay(harness)
    once = consume(harness)
    age(harness, 40)
    insert(harness, 45, 45)
    relay(harness)
    consume(harness)
    assert ledger_rows(harness) == 1
    replay_all(harness)
    assert consume(harness) == once
