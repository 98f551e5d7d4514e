"""Rates, layout and terminal handling of `outbox top`."""

from __future__ import annotations

import fcntl
import os
import pty
import struct
import sys
import termios
from io import StringIO

import pytest
from rich.console import Console

from outbox.cli import top_screen as top
from outbox.diagnostics import rates
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


def render(screen: top.Screen, width: int, height: int) -> list[str]:
    console = Console(width=width, height=height, file=StringIO())
    with console.capture() as capture:
        console.print(screen.render(width, height))
    return capture.get().rstrip().splitlines()


@pytest.mark.long
def test_shows_rates_backlog_and_problems(harness: RelayHarness) -> None:
    transport = harness.transport()
    transport.open("wallet", [TOPIC])
    harness.write(10)
    relay = harness.relay()
    drain(relay)
    first = rates.take_snapshot(harness.settings())
    assert first.rates is None
    harness.write(20)
    drain(relay)
    transport.ack("wallet", transport.read("wallet", "one", [TOPIC], 12, 0.01))
    harness.write(5)
    second = rates.take_snapshot(harness.settings(), before=first)
    seconds = second.at - first.at
    assert second.rates is not None
    assert round(second.rates.recorded * seconds) == 25
    assert round(second.rates.published * seconds) == 20
    assert round(second.rates.applied[TOPIC, "wallet"] * seconds) == 12

    relay.close()
    for number in range(30):
        harness.write(1, topic=f"topic{number}")
    drain(harness.relay())
    harness.db.execute("INSERT INTO public.outbox_pause (stream, reason) VALUES (%s, 'memory')", (TOPIC,))
    screen = top.Screen("public")
    screen.refresh(harness.settings(), "public")
    wide, narrow = render(screen, 150, 24), render(screen, 50, 12)
    assert (len(wide) <= 24, len(narrow) <= 12, max(map(len, narrow)) <= 50) == (True, True, True)
    assert any(f"{TOPIC} has been paused" in line for line in wide)
    row = next(line.split() for line in wide if line.startswith(f"{TOPIC} "))
    assert row[:5] == [TOPIC, "wallet", "running", "?", "23"], "the largest backlog comes first"
    assert "more" in wide[-1]
    assert any("behind" in line and "entries" not in line for line in narrow), "low-priority columns are dropped"

    unreachable = harness.settings(database_url="postgresql://nobody@127.0.0.1:1/none")
    screen.refresh(unreachable, "public")
    assert any(line.startswith("FAIL  refresh failed") for line in render(screen, 150, 24))
    assert any(line.startswith(f"{TOPIC} ") for line in render(screen, 150, 24)), "the last snapshot remains"
    screen.refresh(harness.settings(redis_url="redis://127.0.0.1:1/0"), "public")
    assert any(line.startswith("FAIL  Redis is unavailable") for line in render(screen, 150, 24))


@pytest.mark.long
def test_q_quits_and_restores_the_terminal(harness: RelayHarness) -> None:
    harness.write(3)
    ours, its = pty.openpty()
    fcntl.ioctl(its, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
    before = termios.tcgetattr(its)
    process = Child(
        [sys.executable, "-m", "outbox", "top"],
        cwd=ROOT,
        stdin=its,
        stdout=its,
        stderr=its,
        env=os.environ | {"DATABASE_URL": harness.database_url, "REDIS_URL": harness.redis_url, "TERM": "xterm"},
    )
    harness.processes.append(process)
    seen = b""

    def sees(text: bytes) -> bool:
        nonlocal seen
        seen += os.read(ours, 65536)
        return text in seen

    eventually(lambda: sees(b"3 awaiting a relay"))
    assert termios.tcgetattr(its) != before
    os.write(ours, b"xq")
    eventually(lambda: sees(b"\x1b[?1049l"), message="the terminal's own screen is back")
    assert process.wait(60) == 0
    assert termios.tcgetattr(its) == before


@pytest.mark.long
def test_without_a_terminal_it_prints_once(harness: RelayHarness, capsys: pytest.CaptureFixture[str]) -> None:
    harness.write(3)
    top.run(harness.settings(), "public", 1.0)
    shown = capsys.readouterr().out
    assert "3 awaiting a relay" in shown
    assert "\x1b" not in shown
