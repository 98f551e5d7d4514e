"""Replay under back-pressure, interruption and data loss."""

from __future__ import annotations

import logging
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from outbox.diagnostics.connections import opened
from outbox.embedded import ValkeyServer
from outbox.errors import TransportError
from outbox.operations.replay import Selection, Step, replay
from outbox.transport import Marker, Part, StreamTransport, replay_stream
from tests.outbox.operations.stops import ShortWaits
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.replays import command, run_replay, server_urls, start_process
from tests.support.waiting import eventually


class ReplayThread(threading.Thread):
    """A replay in a thread."""

    def __init__(self, harness: RelayHarness, consumer: str | None = None, **settings: Any) -> None:
        super().__init__()
        self.harness, self.consumer = harness, consumer
        self.settings = harness.settings(**{"batch_bytes": 1024, **settings})
        self.stopping = ShortWaits()
        self.steps: list[Step] = []
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            with opened(self.settings) as (store, connection, transport):
                for step in replay(
                    store,
                    connection,
                    transport,
                    self.settings,
                    Selection(),
                    consumer=self.consumer,
                    events_per_second=None,
                    stopping=self.stopping,
                ):
                    self.steps.append(step)
        except BaseException as error:
            self.error = error

    def __enter__(self) -> ReplayThread:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        self.join(60)
        assert not self.is_alive()
        assert self.error is None, self.error


def actions(caplog: pytest.LogCaptureFixture, action: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if getattr(record, "action", "") == action]


@pytest.mark.long
@pytest.mark.parametrize("consumer", [None, "ledger"])
def test_pauses_at_the_stream_length_limit_and_resumes(
    harness: RelayHarness, consumer: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    """Acknowledged entries do not count, even before they are trimmed."""
    ids = harness.write(200, payload={"x": "x" * 80})
    drain(harness.relay())
    effects = harness.consume()
    drain(harness.relay(trim_seconds=0.001))
    stream = replay_stream(TOPIC, consumer) if consumer else TOPIC
    start = harness.length(stream)
    with ReplayThread(harness, consumer, max_stream_length=60) as running:
        eventually(lambda: actions(caplog, "replay_waits"))
        (logged,) = actions(caplog, "replay_waits")
        assert f"{stream} " in logged
        assert "OUTBOX_MAX_STREAM_LENGTH" in logged
        held = harness.length(stream)
        assert 60 < held <= 60 + 12
        polls = running.stopping.calls
        eventually(lambda: running.stopping.calls >= polls + 2)
        assert harness.length(stream) == held
        assert start == (0 if consumer else 200)
        lengths = []
        eventually(lambda: lengths.append(harness.length(stream)) or (harness.consume() and not running.is_alive()))  # type: ignore[func-returns-value]
        assert max(lengths) <= 60 + 12
    assert running.steps[-1].events == 200
    assert actions(caplog, "replay_goes_on")
    assert harness.consume() == Counter(dict.fromkeys(ids, 1)) == effects


@pytest.mark.long
def test_pauses_on_low_memory_and_can_be_stopped(
    database_url: str, own_valkey: Callable[..., ValkeyServer], caplog: pytest.LogCaptureFixture
) -> None:
    with RelayHarness(database_url, own_valkey().url) as harness:
        ids = harness.write(60, payload={"x": "x" * 80})
        drain(harness.relay())
        used = harness.redis.info("memory")["used_memory"]
        harness.redis.config_set("maxmemory", used)
        with ReplayThread(harness, "x") as running:
            eventually(lambda: actions(caplog, "replay_waits"))
        (logged,) = actions(caplog, "replay_waits")
        assert ("OUTBOX_MAX_MEMORY_SHARE" in logged, running.steps) == (True, [])

        with ReplayThread(harness, "x") as running:
            eventually(lambda: len(actions(caplog, "replay_waits")) == 2)
            assert harness.length(replay_stream(TOPIC, "x")) == 0
            harness.redis.config_set("maxmemory", used * 100)
            running.join(60)
        assert harness.ids(replay_stream(TOPIC, "x")) == ids


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_the_replay_and_the_printed_command_resumes_it(
    harness: RelayHarness, number: signal.Signals
) -> None:
    ids = harness.write(20) + harness.write(1, topic="other")
    drain(harness.relay())
    until = "2100-01-01 00:00+00:00"
    options = ("--topic", TOPIC, "--since", "2h", "--until", until, "--group", "x", "--rate", "0.001")
    process = start_process(harness, *options)
    side = replay_stream(TOPIC, "x")
    eventually(lambda: harness.length(side))  # the second event is due in 1,000 seconds
    process.send_signal(number)
    _, output = process.communicate(timeout=60)
    assert process.returncode == 1
    found = re.search(r"^stopped after (\d+) events?; resume with: (.*)$", output, re.MULTILINE)
    assert found, output
    assert harness.length(side) == int(found[1]) == 1
    words = shlex.split(found[2])
    since = words[words.index("--since") + 1]  # a time, because the duration would exclude more events later
    assert timedelta(hours=2) <= datetime.now(UTC) - datetime.fromisoformat(since) < timedelta(hours=3)
    times = f"--since {since} --until 2100-01-01T00:00:00+00:00"
    assert found[2] == f"outbox replay --topic {TOPIC} {times} --group x --rate 0.001 --after 1 --yes"
    rest = command(harness, *words[2:], "--rate", "0")
    assert (rest.returncode, rest.stdout.splitlines()[-1]) == (0, "19 events republished"), rest.stderr
    assert harness.ids(side) == ids[:20]


#: Replays at most 20 steps, so that events remain however late it is killed.
KILLED = """
import itertools, signal, sys
from outbox.diagnostics.connections import opened
from outbox.operations.replay import Selection, replay
from outbox.settings import RelaySettings
settings = RelaySettings(batch_bytes=1024)
with opened(settings) as (store, connection, transport):
    selection = Selection(after_position=int(sys.argv[1]))
    steps = replay(store, connection, transport, settings, selection, consumer="x", events_per_second=None)
    for step in itertools.islice(steps, 20):
        print(step.position, flush=True)
signal.pause()
"""


@pytest.mark.long
def test_resuming_after_a_kill_omits_nothing(harness: RelayHarness, tmp_path: Path) -> None:
    ids = harness.write(400, payload={"x": "x" * 200})
    drain(harness.relay())
    (tmp_path / "killed.py").write_text(KILLED)
    after, side = 0, replay_stream(TOPIC, "x")
    for _ in range(3):
        process = Child(
            [sys.executable, "-m", "killed", str(after)],
            cwd=tmp_path,
            env=os.environ | server_urls(harness) | {"PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
        )
        harness.processes.append(process)
        assert process.stdout
        for _ in range(random.randint(5, 15)):
            after = int(process.stdout.readline())
        process.kill()
        process.communicate()
    assert ids[-1] not in harness.ids(side)
    run_replay(harness, "x", after_position=after)
    assert list(dict.fromkeys(harness.ids(side))) == ids


@pytest.mark.long
def test_resumes_after_a_redis_restart(
    database_url: str, own_valkey: Callable[..., ValkeyServer], caplog: pytest.LogCaptureFixture
) -> None:
    """Redis restarts without data loss. The outage and the recovery are each logged once."""
    caplog.set_level(logging.DEBUG, "outbox.replay")
    server = own_valkey(settings={"appendonly": "yes", "appendfsync": "always"})

    class RestartAfterThreeAttempts(ShortWaits):
        def wait(self, seconds: float) -> bool:
            if len(actions(caplog, "replay_waits")) == 3:
                server.start()
            return super().wait(seconds)

    with RelayHarness(database_url, server.url) as harness:
        ids = harness.write(30, payload={"x": "x" * 200})
        drain(harness.relay())
        settings, stopping = harness.settings(batch_bytes=1024), RestartAfterThreeAttempts()
        with opened(settings) as (store, connection, transport):
            steps = replay(store, connection, transport, settings, Selection(), consumer="x", stopping=stopping)
            assert next(steps).events < 30
            server.kill()
            assert [step.events for step in steps][-1] == 30
        logged = [each for each in caplog.records if each.name == "outbox.replay" and each.levelno > logging.DEBUG]
        assert [vars(each)["action"] for each in logged] == ["replay_waits", "replay_goes_on"]
        assert harness.ids(replay_stream(TOPIC, "x")) == ids


@pytest.mark.parametrize(("consumer", "repaired"), [(None, False), (None, True), ("ledger", False)])
@pytest.mark.long
def test_restarts_when_redis_loses_the_stream(
    database_url: str,
    own_valkey: Callable[..., ValkeyServer],
    consumer: str | None,
    repaired: bool,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Includes loss after the last step, and a stream that a relay has already repaired."""
    server = own_valkey()
    with RelayHarness(database_url, server.url) as harness:
        ids = harness.write(100, payload={"x": "x" * 200})
        drain(harness.relay())
        harness.consume()
        harness.db.execute("TRUNCATE public.effects, public.processed_messages")
        settings = harness.settings(batch_bytes=1024)
        forget = iter([2, 7])
        due = next(forget)
        counts: list[int] = []
        more: list[str] = []
        selection = Selection(until=harness.one("SELECT clock_timestamp()"))
        with opened(settings) as (store, connection, transport):
            for step in replay(
                store, connection, transport, settings, selection, consumer=consumer, events_per_second=None
            ):
                counts.append(step.events)
                if len(counts) == due or (step.events == 100 and len(actions(caplog, "replay_lost")) == 2):
                    harness.redis.flushall()
                    if repaired:
                        more += harness.write(1)
                        drain(harness.relay())
                    if due == 7 and consumer:  # another replay's steps must not hide the loss
                        run_replay(harness, consumer, batch_bytes=1024)
                    due = next(forget, 0)
        assert len(actions(caplog, "replay_lost")) == 3
        assert (counts[-1], counts.count(0)) == (100, 3)
        assert set(harness.ids(replay_stream(TOPIC, consumer) if consumer else TOPIC)) == set(ids + more)
        assert harness.consume() == Counter(dict.fromkeys(ids + more, 1))


@pytest.mark.long
@pytest.mark.parametrize("consumer", [None, "x"])
def test_detects_loss_of_the_latest_steps(
    harness: RelayHarness, consumer: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    """As after a crash with appendfsync everysec, or a failover to a replica that was behind."""
    ids = harness.write(100, payload={"x": "x" * 200})
    drain(harness.relay())
    key = harness.key(replay_stream(TOPIC, consumer) if consumer else TOPIC)
    settings = harness.settings(batch_bytes=1024)
    old: list[tuple[str, bytes]] = []
    with opened(settings) as (store, connection, transport):
        steps = replay(store, connection, transport, settings, Selection(), consumer=consumer, events_per_second=None)
        for number, _ in enumerate(steps):
            if number == 3:
                old = [(name, harness.redis.dump(name)) for name in (key, f"{key}:relay")]
            if number == 5:
                for name, value in old:
                    harness.redis.restore(name, 0, value, replace=True)
    assert len(actions(caplog, "replay_lost")) == 1
    assert set(harness.ids(replay_stream(TOPIC, consumer) if consumer else TOPIC)) == set(ids)
    assert Counter(harness.ids(replay_stream(TOPIC, "x")))[ids[-1]] == (1 if consumer else 0)


@pytest.mark.long
@pytest.mark.parametrize("consumer", [None, "x"])
def test_concurrent_replays_both_complete(
    harness: RelayHarness, consumer: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    """One replay appends between the other's marker read and append."""
    ids = harness.write(100, payload={"x": "x" * 200})
    drain(harness.relay())
    stream = replay_stream(TOPIC, consumer) if consumer else TOPIC
    harness.redis.delete(harness.key(), f"{harness.key()}:relay")
    settings = harness.settings(batch_bytes=1024)

    class Interrupted(StreamTransport):
        def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
            next(other, None)
            return super().publish(parts)

    with opened(settings) as (store, connection, transport), harness.connect(autocommit=True) as second:
        other = replay(store, second, transport, settings, Selection(), consumer=consumer, events_per_second=None)
        ours = Interrupted.from_url(harness.redis_url, prefix=harness.prefix)
        steps = list(replay(store, connection, ours, settings, Selection(), consumer=consumer, events_per_second=None))
        assert steps[-1].events == 100
        list(other)
    assert Counter(harness.ids(stream)) == Counter(dict.fromkeys(ids, 2))
    assert not actions(caplog, "replay_lost")
    drain(harness.relay())
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))
