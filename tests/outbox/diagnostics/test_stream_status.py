"""The status of streams and groups."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from outbox.diagnostics.connections import opened
from outbox.diagnostics.monitoring import status
from outbox.operations.replay import Selection, replay
from outbox.transport import StreamTransport, replay_stream
from tests.outbox.operations.status import GROUP, command, publish_and_persist
from tests.outbox.operations.stops import RecordedWaits
from tests.support.paths import ROOT
from tests.support.relay_harness import TOPIC, RelayHarness, drain


def test_status_counts_unsealed_events_before_any_relay_runs(harness: RelayHarness) -> None:
    harness.write(3)
    harness.write(2, topic="other")
    found = status(harness.settings())
    assert (found.relays, found.epoch, found.batch, found.streams) == (0, 1, 0, [])
    assert {topic: count for topic, (count, _) in found.unsealed.items()} == {TOPIC: 3, "other": 2}
    assert all(0 <= age < 60 for _, age in found.unsealed.values())


@pytest.mark.long
def test_lag_excludes_events_acknowledged_since_the_relays_inspection(harness: RelayHarness) -> None:
    transport = harness.transport()
    transport.open(GROUP, [TOPIC])
    relay = harness.relay()
    for _ in range(2):
        harness.write()
        drain(relay)
    old, _ = transport.read(GROUP, "one", [TOPIC], 2, 0)
    transport.ack(GROUP, [old])
    harness.db.execute(
        "UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), "
        "sealed_at = sealed_at - make_interval(hours => (3 - seq)::int)"
    )
    [stream] = status(harness.settings()).streams
    [group] = stream.groups
    assert (group.acked_batch, group.unacknowledged) == (0, 1)
    assert 3600 <= (group.unacknowledged_seconds or 0) < 7200, "of the second batch"


@pytest.mark.long
def test_status_reports_group_progress(harness: RelayHarness) -> None:
    transport = harness.transport()
    transport.open(GROUP, [TOPIC])
    harness.write(35)
    publish_and_persist(harness)
    read = transport.read(GROUP, "one", [TOPIC], 17, 0.01)
    transport.ack(GROUP, read[:12])
    publish_and_persist(harness)
    harness.write(4)
    harness.db.execute(
        "UPDATE public.outbox_batch SET sealed_by = pg_current_xact_id(), "
        "sealed_at = sealed_at - make_interval(hours => (5 - seq)::int)"
    )
    found = status(harness.settings())
    assert found.unsealed[TOPIC][0] == 4
    (stream,) = found.streams
    (group,) = stream.groups
    assert 3 * 3600 <= (group.unacknowledged_seconds or 0) < 3 * 3600 + 60, "of the second batch"
    assert (stream.batch, stream.published_batch, stream.unpublished, stream.paused) == (4, 4, 0, None)
    assert (group.unacknowledged, group.undelivered, group.pending) == (23, 18, 5)
    assert (group.acked_batch, group.there) == (1, True)
    assert 0 <= (group.oldest_pending_seconds or -1) < 60
    assert group.idle_seconds is not None


@pytest.mark.long
def test_status_without_redis_reports_postgresql_data(harness: RelayHarness) -> None:
    harness.transport().open(GROUP, [TOPIC])
    harness.write(25)
    publish_and_persist(harness)
    harness.write(4)
    found = status(harness.settings(redis_url="redis://127.0.0.1:1/0"))
    (stream,) = found.streams
    assert (found.unsealed[TOPIC][0], found.memory_share, stream.batch) == (4, None, 3)
    assert "127.0.0.1:1" in (stream.error or "")
    assert found.redis_error == stream.error
    assert (stream.published_batch, stream.unpublished) == (None, None), "unknown is distinct from zero"
    assert [(group.name, group.unacknowledged, group.there) for group in stream.groups] == [(GROUP, 25, None)]
    shown = command(harness, "status", REDIS_URL="redis://127.0.0.1:1/0")
    assert shown.exit_code == 0, shown.stderr
    assert shown.stdout.startswith("FAIL  redis-unavailable")
    assert f"stream {TOPIC}  ? entries" in shown.stdout
    assert re.search(
        rf"group {GROUP}: 25 not acknowledged \(oldest \d+\.\d s\), \? undelivered, \? pending", shown.stdout
    )
    assert "NOT IN REDIS" not in shown.stdout


@pytest.mark.long
def test_status_counts_dead_letters_and_retries(harness: RelayHarness) -> None:
    for name in (GROUP, "other"):
        harness.transport().open(name, [TOPIC])
    harness.write(1)
    publish_and_persist(harness)

    def dead(schema: str = "public") -> dict[str, int | None]:
        ((*groups,),) = (stream.groups for stream in status(harness.settings(), schema).streams)
        return {group.name: group.dead for group in groups}

    assert dead() == {GROUP: None, "other": None}, "their tables may be in another database"
    harness.db.execute(
        "INSERT INTO public.dead_letters (consumer, stream, stream_id, reason, error, fields) "
        "SELECT %s, %s, i || '-0', 'undecodable', '', '{}' FROM generate_series(1, 3) i",
        (GROUP, TOPIC),
    )
    assert dead() == {GROUP: 3, "other": None}
    harness.db.execute(
        "INSERT INTO public.message_failures (consumer, stream, stream_id, topic, fields, reason) "
        "SELECT 'other', %s, i || '-0', 't', '{}', 'failed' FROM generate_series(1, 2) i",
        (TOPIC,),
    )
    ((*groups,),) = (stream.groups for stream in status(harness.settings()).streams)
    assert {group.name: (group.waiting, group.dead) for group in groups} == {GROUP: (0, 3), "other": (2, 0)}
    shown = command(harness, "status").stdout
    assert re.search(r"group other: .*, 2 retrying or parked", shown)
    assert re.search(rf"group {GROUP}: .*, 3 dead letters", shown)
    assert dead("elsewhere") == {GROUP: None, "other": None}


@pytest.mark.long
def test_status_includes_replay_streams(harness: RelayHarness) -> None:
    transport, side = harness.transport(), replay_stream(TOPIC, GROUP)
    transport.open(GROUP, [TOPIC])
    harness.write(25)
    publish_and_persist(harness)
    transport.ack(GROUP, transport.read(GROUP, "one", [TOPIC], 25, 0.01))

    def replay_streams(**options: Any) -> list[tuple[Any, ...]]:
        sides = status(harness.settings(**options)).side_streams
        return [(s.stream, s.group, s.entries, s.undelivered, s.pending, s.dead) for s in sides]

    assert replay_streams() == []
    with opened(harness.settings()) as (store, connection, to):
        steps = replay(
            store,
            connection,
            to,
            harness.settings(),
            Selection(),
            consumer=GROUP,
            events_per_second=10,
            stopping=RecordedWaits(),
        )
        assert [step.events for step in steps] == [10, 20, 25]
    assert replay_streams() == [(side, GROUP, 25, 25, 0, None)], "the group does not exist yet"
    transport.open(GROUP, [side])
    assert replay_streams() == [(side, GROUP, 25, 25, 0, None)]
    read = transport.read(GROUP, "one", [side], 12, 0.01)
    assert replay_streams() == [(side, GROUP, 25, 13, 12, None)]
    transport.ack(GROUP, read)
    harness.db.execute(
        "INSERT INTO public.dead_letters (consumer, stream, stream_id, reason, error, fields) "
        "VALUES (%s, %s, '1-0', 'x', '', '{}')",
        (GROUP, side),
    )
    assert replay_streams() == [(side, GROUP, 25, 13, 0, 1)]
    assert (
        f"stream {side}  replay for group {GROUP}: 25 entries, 13 undelivered, 0 pending"
        in command(harness, "status").stdout
    )
    assert replay_streams(redis_url="redis://127.0.0.1:1/0") == [(side, GROUP, None, None, 0, 1)]
    transport.ack(GROUP, transport.read(GROUP, "one", [side], 25, 0.01))
    transport.inspect(side, keep_seconds=0)
    assert replay_streams() == [(side, GROUP, 0, 0, 0, 1)], "the dead letter remains"


@pytest.mark.long
def test_status_counts_undelivered_events_after_external_deletion(harness: RelayHarness) -> None:
    transport = harness.transport()
    transport.open(GROUP, [TOPIC])
    harness.write(30)
    publish_and_persist(harness)
    harness.redis.xdel(harness.key(), harness.redis.xrange(harness.key())[20][0])
    transport.ack(GROUP, transport.read(GROUP, "one", [TOPIC], 10, 0.01))
    assert harness.redis.xinfo_groups(harness.key())[0]["lag"] is None
    ((group,),) = (stream.groups for stream in status(harness.settings()).streams)
    assert group.undelivered == 20, "including the deleted entry"
    publish_and_persist(harness)
    assert len(transport.read(GROUP, "one", [TOPIC], 19, 0.01)) == 19
    ((group,),) = (stream.groups for stream in status(harness.settings()).streams)
    assert group.undelivered == 30, "all are republished, because no progress was persisted"


@pytest.mark.long
def test_status_of_lost_and_unusable_streams(harness: RelayHarness) -> None:
    harness.write(5)
    harness.write(2, topic="other")
    publish_and_persist(harness)
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")
    harness.redis.delete(harness.key("other"))
    harness.redis.set(harness.key("other"), "x")
    accounts, other = status(harness.settings()).streams
    assert (accounts.published_batch, accounts.unpublished, accounts.entries) == (None, 5, 0)
    assert accounts.unpublished_seconds is not None
    assert other.error
    assert "WRONGTYPE" in other.error


@pytest.mark.long
def test_status_timeout_applies_per_request(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The PostgreSQL timeout is not running while status waits for Redis."""
    harness.write()
    drain(harness.relay())
    steps, look = list[str](), StreamTransport.look

    @contextmanager
    def response_timeout(*_: object, **_options: object) -> Iterator[None]:
        steps.append("start")
        yield
        steps.append("stop")

    monkeypatch.setattr("outbox.postgres.connections.response_timeout", response_timeout)
    monkeypatch.setattr(StreamTransport, "look", lambda *arguments: steps.append("redis") or look(*arguments))
    assert [stream.unpublished for stream in status(harness.settings()).streams] == [0]
    assert {"start", "redis"} <= set(steps)
    assert set(" ".join(steps).replace("start stop", "").split()) == {"redis"}


@pytest.mark.long
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="only Linux has it")
@pytest.mark.parametrize("unbuffered", ["", "1"], ids=["buffered", "unbuffered"])
def test_full_disk_prints_a_one_line_error(
    harness: RelayHarness, monkeypatch: pytest.MonkeyPatch, unbuffered: str
) -> None:
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    with Path("/dev/full").open("w") as there:
        full = subprocess.run(
            [sys.executable, "-m", "outbox", "status"],
            cwd=ROOT,
            env=os.environ | {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url},
            stdout=there,
            stderr=subprocess.PIPE,
            text=True,
        )
    assert full.returncode == 1
    assert re.fullmatch(r"error: \[Errno 28\].*\n", full.stderr)
