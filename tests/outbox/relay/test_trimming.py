"""Group progress and stream trimming."""

from __future__ import annotations

import uuid
from types import SimpleNamespace
from typing import Any

import pytest

from consumer import Consumer, Order
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.diagnostics.monitoring import status
from outbox.operations.admin import drop_group
from outbox.relay import Counts
from outbox.store import Group, Store
from outbox.store.groups import GroupQueries
from outbox.telemetry import Measurement, Trimmed
from tests.outbox.relay.groups import GROUP, ManualGroup, acked, eager_relay
from tests.support.relay_harness import TOPIC, RelayHarness
from tests.support.waiting import eventually


@pytest.mark.long
def test_group_progress_is_stored(harness: RelayHarness) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    harness.write(6)
    relay(), relay()
    assert acked(harness) == 0
    group.take(3)
    relay()
    assert acked(harness) == 1
    group.take()
    relay()
    assert acked(harness) == 3


@pytest.mark.long
def test_entries_acknowledged_by_all_groups_are_trimmed(harness: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = eager_relay(harness, batch_rows=5, stream_keep_seconds=0, observer=seen.append)
    group, slow = ManualGroup(harness), ManualGroup(harness, "slow")
    ids = harness.write(100)
    relay()
    group.take()
    slow.take(40)
    relay()
    assert harness.ids()[-60:] == ids[40:]
    assert harness.length() <= 61
    assert sum(m.entries for m in seen if isinstance(m, Trimmed)) == 100 - harness.length()
    slow.take()
    relay()
    assert harness.length() <= 1
    assert harness.redis.xinfo_stream(harness.key())["entries-added"] == 100
    assert relay() == Counts(), "the relay's trimming is not treated as a loss"


@pytest.mark.long
def test_stopped_consumer_prevents_trimming(harness: RelayHarness) -> None:
    """Uses 400 entries instead of the case's 20,000. Status names the group, and MAXLEN is never used."""
    relay, group = eager_relay(harness, stream_keep_seconds=0), ManualGroup(harness)
    mailer = Consumer("mailer", topics=[TOPIC])
    mailer.on("credited", order=Order.ANY)(lambda event, session: None)

    def work() -> None:
        settings = ConsumerSettings(
            database_url=harness.database_url,
            redis_url=harness.redis_url,
            key_prefix=harness.prefix,
            block_seconds=0.05,
        )
        worker = Worker(mailer, settings)
        while worker.run_once():
            pass
        worker.close()

    work()  # creates the group
    with harness.redis.monitor() as monitor:
        for _ in range(20):
            harness.write(20)
        taken: list[str] = []
        eventually(lambda: (relay(), taken.extend(group.take(5000)), len(taken) >= 400)[2])
        relay()
        harness.redis.echo(last := f"{harness.prefix}last")
        commands = []
        for command in monitor.listen():
            commands.append(command["command"])
            if last in commands[-1]:
                break
    added = [command for command in commands if command.startswith("XADD") and harness.key() in command]
    assert len(added) == 400
    assert not any("MAXLEN" in command for command in added)
    assert any(command.startswith("XINFO GROUPS") and harness.key() in command for command in commands)
    assert harness.length() == 400
    held = {found.name: found for found in status(harness.settings()).streams[0].groups}
    assert (held["mailer"].unacknowledged, held["mailer"].undelivered) == (400, 400)
    assert held[GROUP].unacknowledged == 0
    work()
    assert harness.one("SELECT count(*) FROM public.processed_messages WHERE consumer = 'mailer'") == 400
    relay()
    assert harness.length() <= 1


@pytest.mark.long
def test_group_missing_from_redis_prevents_trimming(harness: RelayHarness) -> None:
    relay, group, lost = eager_relay(harness, stream_keep_seconds=0), ManualGroup(harness), ManualGroup(harness, "lost")
    ids = harness.write(10)
    relay()
    group.take()
    harness.redis.xgroup_destroy(harness.key(), lost.name)
    relay()
    assert harness.ids() == ids


@pytest.mark.long
def test_inspection_reads_few_large_entries(harness: RelayHarness) -> None:
    """The inspection script blocks other Redis clients."""
    relay, groups = eager_relay(harness), [ManualGroup(harness, name) for name in ("one", "two", "three")]
    for _ in range(10):
        harness.write(3, payload="x" * 100_000)
        relay()
    for group in groups:
        group.transport.read(group.name, "one", [TOPIC], 2, 0.01)
    with harness.redis.monitor() as monitor:
        harness.transport().inspect(TOPIC)
        harness.redis.echo(harness.key())
        commands = list(iter(lambda: monitor.next_command()["command"], f"ECHO {harness.key()}"))
    read = [int(command.split()[-1]) for command in commands if command.startswith(f"XRANGE {harness.key()} ")]
    assert 0 < sum(read) <= 6


@pytest.mark.long
@pytest.mark.parametrize("batch", ["700", "700:abcdef01", "3", "3:abcdef01"])
def test_an_entry_copied_from_another_installation_acknowledges_nothing(harness: RelayHarness, batch: str) -> None:
    relay, group = eager_relay(harness, batch_rows=2), ManualGroup(harness)
    ids = harness.write(2)
    relay()
    harness.redis.xadd(harness.key(), {"data": "1", "id": str(uuid.uuid4()), "type": "t", "batch": batch})
    ids += harness.write(10)
    relay()
    assert group.take(2) == ids[:2]
    relay()
    assert acked(harness) in (0, 1)
    assert group.take()[1:] == ids[2:]
    relay()
    assert acked(harness) == 6


@pytest.mark.long
def test_group_dropped_during_inspection_stays_dropped(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """A relay that has just seen the group registers it again while `drop_group` waits."""
    relay = eager_relay(harness, stream_keep_seconds=0)
    gone, stays = ManualGroup(harness, "gone"), ManualGroup(harness)
    harness.write(5)
    relay()
    late = [[Group(TOPIC, gone.name, 0)]]

    def save_progress(_seconds: float) -> None:
        if late:
            Store().groups.save(harness.db, late.pop())

    monkeypatch.setattr("outbox.operations.admin.time", SimpleNamespace(sleep=save_progress))
    assert drop_group(harness.settings(), gone.name) == [TOPIC]
    assert not late
    stays.take()
    relay()
    assert harness.length() <= 1
    assert acked(harness, "gone") is None


@pytest.mark.long
def test_group_queries_do_not_grow_with_idle_streams(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """Idle streams have declared groups but no retained batches."""
    groups, calls = GroupQueries.all, list[int]()

    def counted(self: GroupQueries, connection: Any) -> Any:
        calls.append(1)
        return groups(self, connection)

    def count_queries(streams: int) -> int:
        harness.db.execute(
            "INSERT INTO public.outbox_group (stream, name, acked) "
            "SELECT 'idle' || i, 'a', 0 FROM generate_series(1, %s) i "
            "ON CONFLICT DO NOTHING",
            (streams,),
        )
        relay = harness.relay()
        calls.clear()
        relay.run_once()
        while relay._inspector._pending:
            relay.run_once()
        relay.close()
        return len(calls)

    monkeypatch.setattr(GroupQueries, "all", counted)
    assert count_queries(2) == count_queries(40)


@pytest.mark.long
def test_missing_group_prevents_trimming_a_new_stream(harness: RelayHarness) -> None:
    """The stream was created after the last inspection."""
    relay, group = harness.relay(trim_seconds=3600, check_seconds=60, stream_keep_seconds=0), ManualGroup(harness)
    relay.run_once()
    harness.db.execute("INSERT INTO public.outbox_group (stream, name, acked) VALUES (%s, 'lost', 0)", (TOPIC,))
    ids = harness.write(10)
    assert relay.run_once().published == 10
    assert group.take() == ids
    relay._inspector.timer.trigger()
    relay.run_once()
    assert harness.ids() == ids
