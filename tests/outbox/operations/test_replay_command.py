"""The `outbox replay` command."""

from __future__ import annotations

import os
import pty
import re
import sys
from collections.abc import Callable
from contextlib import suppress

import pytest

from outbox.embedded import ValkeyServer
from outbox.errors import SettingsError
from outbox.operations.replay import check_consumer
from outbox.transport import replay_stream
from tests.support import forkserver
from tests.support.paths import ROOT
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.replays import command, server_urls, start_process


@pytest.mark.long
def test_unusable_stream_fails_with_a_resume_command(harness: RelayHarness) -> None:
    harness.write(3)
    drain(harness.relay())
    harness.redis.set(harness.key(replay_stream(TOPIC, "x")), "no stream")
    done = command(harness, "--group", "x", "--yes")
    assert done.returncode == 1
    assert "outbox replay --group x --rate 2000.0 --after 0 --yes" in done.stderr
    assert "WRONGTYPE" in done.stderr


@pytest.mark.long
def test_command_previews_and_requires_confirmation(harness: RelayHarness) -> None:
    ids = harness.write(5)
    harness.write(2, topic="other")
    drain(harness.relay())
    harness.db.execute("UPDATE public.outbox SET created_at = '2026-01-31T12:00:00Z'")
    output = command(harness)
    assert output.returncode == 0
    total, first, second, advice = output.stdout.splitlines()
    assert total.startswith("7 events")
    assert re.match(f"  {TOPIC}: 5, .*2026-01-31T.*2026-01-31T", first)
    assert second.startswith("  other: 2, ")
    assert "--yes" in advice
    assert harness.length() == 5
    done = command(harness, "--topic", TOPIC, "--batch", "1", "--after", "2", "--group", "wallet", "--yes")
    assert done.returncode == 0, done.stderr
    assert f"  {TOPIC}:@wallet: 3, " in done.stdout
    assert "3 events republished" in done.stdout
    assert "wallet is not registered" in done.stderr
    assert harness.ids(replay_stream(TOPIC, "wallet")) == ids[2:]
    for option, value, rule in (
        ("--since", "yesterday", "--since: "),
        ("--batch", "1-2-3", "--batch: "),
        ("--group", "", "consumer name: "),
        ("--batch", "1-99", "batches: "),
    ):
        wrong = command(harness, option, value)
        assert (wrong.returncode, f"error: {rule}" in wrong.stderr) == (2 if rule.startswith("--") else 1, True), (
            wrong.stderr
        )


@pytest.mark.parametrize("name", ['x"; DROP', "a:b", "{a}"])
def test_invalid_consumer_name_is_rejected(name: str) -> None:
    with pytest.raises(SettingsError, match="consumer name"):
        check_consumer(name)


@pytest.mark.long
def test_excludes_events_recorded_during_the_replay(database_url: str, own_valkey: Callable[..., ValkeyServer]) -> None:
    """They were not confirmed, and busy producers would keep the replay from finishing."""
    with RelayHarness(database_url, own_valkey().url) as harness:
        ids = harness.write(30)
        drain(harness.relay())
        harness.redis.config_set("maxmemory", 1)  # pauses the replay before its first step
        process = start_process(harness, "--group", "x")
        assert process.stderr
        assert any("OUTBOX_MAX_MEMORY_SHARE" in line for line in process.stderr)
        harness.write(30)
        harness.redis.config_set("maxmemory", 0)
        output, _ = process.communicate(timeout=60)
        assert output.splitlines()[-1] == "30 events republished"
        assert harness.ids(replay_stream(TOPIC, "x")) == ids
        fast = command(harness, "--rate", "inf", "--group", "y", "--yes")
        assert (fast.returncode, harness.length(replay_stream(TOPIC, "y"))) == (0, 60), fast.stderr


@pytest.mark.long
@pytest.mark.parametrize("answer", ["y", "n"])
def test_prompts_and_shows_progress_on_a_terminal(harness: RelayHarness, answer: str) -> None:
    harness.write(5)
    drain(harness.relay())
    ours, theirs = pty.openpty()
    process = forkserver.Child(
        [sys.executable, "-m", "outbox", "replay", "--id", harness.ids()[0]],
        cwd=ROOT,
        env=os.environ | server_urls(harness),
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
    )
    harness.processes.append(process)
    os.close(theirs)
    os.write(ours, f"{answer}\n".encode())
    assert process.wait(60) == (0 if answer == "y" else 1)
    output = ""
    with suppress(OSError):  # the other end is closed
        while part := os.read(ours, 10_000):
            output += part.decode()
    os.close(ours)
    assert "Publish them? [y/N]" in output
    assert ("100%" in output, harness.length()) == (answer == "y", 6 if answer == "y" else 5), output
