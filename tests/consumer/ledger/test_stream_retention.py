"""The ledger retains events that a stream can still deliver."""

from __future__ import annotations

import uuid
from collections import Counter
from typing import Any

import pytest

from outbox.errors import SettingsError, StreamUnusable
from outbox.transport import StreamState, StreamTransport, stream_of, streams_of
from tests.support.ledger_retention import (
    DAY,
    age,
    aged_id,
    apply_old_events,
    consume,
    create_partition,
    destroy_group,
    ledger_rows,
    relay,
    replay_all,
)
from tests.support.relay_harness import TOPIC, RelayHarness, drain


@pytest.fixture
def _keep_overdue_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the outbox rows until the test deletes them, because their stream entries are not aged with them."""
    monkeypatch.setattr("outbox.store.retention._OVERDUE_SECONDS", 1000 * DAY)


@pytest.mark.long
def test_a_recreated_group_on_an_idle_topic_receives_no_purged_events(harness: RelayHarness) -> None:
    once = apply_old_events(harness, 40, events=5)
    relay(harness, stream_keep_seconds=0.001)
    assert harness.length() == 0, "not even the last one stays"
    harness.db.execute("DELETE FROM public.outbox")  # as the relay drops whole partitions
    relay(harness, stream_keep_seconds=0.001)
    for _ in range(3):
        consume(harness)
        harness.db.execute("UPDATE public.consumer_retention SET begun_at = begun_at - interval '25 hours'")
    assert ledger_rows(harness) == 0
    destroy_group(harness)
    assert consume(harness) == once


@pytest.mark.long
def test_a_stream_without_batches_is_trimmed(harness: RelayHarness) -> None:
    """Its entries were replayed, or stream retention exceeds outbox retention."""
    once = apply_old_events(harness, 40)
    replay_all(harness)
    assert (consume(harness), harness.length()) == (once, 6)
    relay(harness)
    for table in ("outbox", "outbox_stream", "outbox_batch"):
        harness.db.execute(f"DELETE FROM public.{table}")  # noqa: S608 - constant names
    relay(harness)
    assert harness.length() == 6, "younger than a minute"
    relay(harness, stream_keep_seconds=0.001)
    assert harness.length() == 0


@pytest.mark.long
@pytest.mark.usefixtures("_keep_overdue_rows")
def test_rows_are_retained_while_a_stream_is_not_trimmed(harness: RelayHarness) -> None:
    """A group that acknowledged everything is missing, so entries remain while the outbox drops their events."""
    transport = harness.transport()
    transport.open("lost", [TOPIC])
    once = apply_old_events(harness, 40)
    transport.ack("lost", transport.read("lost", "one", [TOPIC], 10, 0.01))
    relay(harness)
    consume(harness)
    before = transport.info(TOPIC).oldest
    assert harness.redis.xgroup_destroy(harness.key(), "lost")
    harness.db.execute("DELETE FROM public.outbox")
    relay(harness, stream_keep_seconds=0.001)
    relay(harness, stream_keep_seconds=0.001)
    assert (transport.info(TOPIC).oldest, harness.length()) == (before, 3)
    for _ in range(3):
        consume(harness)
        harness.db.execute("UPDATE public.consumer_retention SET begun_at = begun_at - interval '25 hours'")
    destroy_group(harness)
    assert consume(harness) == once
    transport.open("lost", [TOPIC])
    transport.ack("lost", transport.read("lost", "one", [TOPIC], 10, 0.01))
    relay(harness, stream_keep_seconds=0.001)
    relay(harness, stream_keep_seconds=0.001)
    assert harness.length() == 0
    assert (transport.info(TOPIC).oldest or 0) > (before or 0) + 30 * DAY, "the bound advances again"


@pytest.mark.long
@pytest.mark.parametrize("kept", [0, 1])
@pytest.mark.usefixtures("_keep_overdue_rows")
def test_rows_are_retained_while_one_lane_is_not_trimmed(harness: RelayHarness, kept: int) -> None:
    """A cluster node has lost an inactive group. The topic's other lane is trimmed as usual."""
    lanes: dict[str, Any] = {"lanes": {TOPIC: 2}}
    names, transport = streams_of(TOPIC, 2), harness.transport()
    keys = {stream_of(TOPIC, f"k{n}", 2): f"k{n}" for n in range(100)}
    transport.open("lost", names)
    create_partition(harness, 45, 39.5)
    ids = [str(aged_id(40)) for _ in range(4)]
    for n, event_id in enumerate(ids):
        harness.write(id=uuid.UUID(event_id), key=keys[names[n % 2]])
    relay(harness, **lanes)
    once = consume(harness, **lanes)
    assert once == Counter(ids)
    transport.ack("lost", transport.read("lost", "one", names, 10, 0.01))
    age(harness, 40)
    relay(harness, **lanes)
    consume(harness, **lanes)
    assert harness.redis.xgroup_destroy(harness.key(names[kept]), "lost")
    harness.db.execute("DELETE FROM public.outbox")  # as the relay drops whole partitions
    relay(harness, stream_keep_seconds=0.001, **lanes)
    relay(harness, stream_keep_seconds=0.001, **lanes)
    assert [harness.length(name) for name in names] == ([2, 0] if kept == 0 else [0, 2])
    for _ in range(3):
        consume(harness, **lanes)
        harness.db.execute("UPDATE public.consumer_retention SET begun_at = begun_at - interval '25 hours'")
    harness.redis.xgroup_destroy(harness.key(names[kept]), "ledger")
    assert consume(harness, **lanes) == once


@pytest.mark.long
def test_rows_are_retained_while_a_stream_cannot_be_inspected(harness: RelayHarness) -> None:
    """The relay loses its permission to trim a stream that it trimmed before."""

    permitted = True

    class Refused(StreamTransport):
        def inspect(self, *arguments: Any, **options: Any) -> StreamState:
            if not permitted:
                raise StreamUnusable("no permissions to run XTRIM", "NOPERM")
            return super().inspect(*arguments, **options)

    created = harness.relay(transport=Refused.from_url(harness.redis_url, prefix=harness.prefix), trim_seconds=0.001)
    harness.transport().open("one", [TOPIC])
    harness.write(1)
    harness.db.execute("UPDATE public.outbox SET created_at = created_at - interval '40 days'")

    def oldest() -> int | None:
        for _ in range(4):
            drain(created)
        return harness.transport().info(TOPIC).oldest

    before = oldest()
    assert before is not None
    permitted = False
    assert oldest() == before
    harness.db.execute("DELETE FROM public.outbox")
    assert oldest() == before
    permitted = True
    assert (oldest() or 0) > before + 30 * DAY


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "busy"),
    [
        (b"no\ngroup", True),
        (b"late", False),
        pytest.param(b"no\ngroup", False, marks=pytest.mark.extended),
        pytest.param(b"late", True, marks=pytest.mark.extended),
    ],
)
def test_rows_are_retained_while_another_group_holds_stream_entries(
    harness: RelayHarness, name: bytes, busy: bool
) -> None:
    """The group is external and undeclared, or was recreated after acknowledging everything."""
    once = apply_old_events(harness, 40)
    if name == b"late":
        harness.db.execute("INSERT INTO public.outbox_group (stream, name, acked) VALUES (%s, 'late', 1)", (TOPIC,))
    harness.redis.xgroup_create(harness.key(), name, "0")
    if busy:
        once.update(harness.write())
    relay(harness)
    consume(harness)
    for table in ("outbox_stream", "outbox_batch", "outbox"):
        column = "position" if table == "outbox" else "seq"
        where = f"WHERE {column} < (SELECT max({column}) FROM public.{table})" if busy else ""  # noqa: S608
        harness.db.execute(f"DELETE FROM public.{table} {where}")  # noqa: S608 - constant names
    for _ in range(2):
        relay(harness, stream_keep_seconds=0.001)
    assert harness.length() == once.total(), "kept for the group"
    for _ in range(3):
        consume(harness)
        harness.db.execute("UPDATE public.consumer_retention SET begun_at = begun_at - interval '25 hours'")
    destroy_group(harness)
    assert consume(harness) == once


@pytest.mark.long
def test_a_group_with_a_binary_name_does_not_block_trimming(harness: RelayHarness) -> None:
    apply_old_events(harness, 40)
    harness.redis.xgroup_create(harness.key(), b"\xff", "$")
    relay(harness)
    relay(harness, stream_keep_seconds=0.001)
    assert harness.length() == 0, "it has acknowledged all"


@pytest.mark.long
def test_ledger_retention_must_cover_outbox_plus_stream_retention(harness: RelayHarness) -> None:
    harness.write(1)
    relay(harness, retention_seconds=7 * DAY, stream_keep_seconds=5 * DAY)
    info = harness.transport().info(TOPIC)
    assert (info.keep_seconds, info.stays_seconds) == (7 * DAY, 5 * DAY)
    with pytest.raises(SettingsError, match=r"OUTBOX_STREAM_KEEP_SECONDS.*432000.* 13 days"):
        consume(harness, ledger_retention_days=12)
    assert ledger_rows(harness) == 0
    assert consume(harness, ledger_retention_days=13).total() == 1
