"""`outbox top`: what it computes, what it draws in which size, and how it behaves in a terminal and without one."""

from __future__ import annotations

import fcntl
import os
import pty
import struct
import subprocess
import sys
import termios
from collections.abc import Iterator
from io import StringIO

import pytest
from rich.console import Console

from outbox.cli import top_screen as top
from outbox.operations import rates as watch
from tests.support.paths import ROOT
from tests.support.relay_harness import TOPIC, RelayHarness, drain
from tests.support.waiting import eventually


@pytest.fixture
def bench(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as made:
        yield made


def drawn(screen: top.Screen, width: int, height: int) -> list[str]:
    console = Console(width=width, height=height, file=StringIO())
    with console.capture() as capture:
        console.print(screen.drawn(width, height))
    return capture.get().rstrip().splitlines()


def test_rates_backlog_and_what_is_wrong(bench: RelayHarness) -> None:
    transport = bench.transport()
    transport.open("wallet", [TOPIC])
    bench.write(10)
    relay = bench.relay()
    drain(relay)
    first = watch.look(bench.settings())
    assert first.rates is None
    bench.write(20)
    drain(relay)
    transport.ack("wallet", transport.read("wallet", "one", [TOPIC], 12, 0.01))
    bench.write(5)
    second = watch.look(bench.settings(), before=first)
    seconds = second.at - first.at
    assert second.rates is not None
    assert round(second.rates.recorded * seconds) == 25
    assert round(second.rates.published * seconds) == 20
    assert round(second.rates.applied[TOPIC, "wallet"] * seconds) == 12

    relay.close()
    for number in range(30):
        bench.write(1, topic=f"topic{number}")
    drain(bench.relay())
    bench.db.execute("INSERT INTO public.outbox_pause (stream, reason) VALUES (%s, 'memory')", (TOPIC,))
    screen = top.Screen("public")
    screen.see(bench.settings(), "public")
    wide, narrow = drawn(screen, 150, 24), drawn(screen, 50, 12)
    assert (len(wide) <= 24, len(narrow) <= 12, max(map(len, narrow)) <= 50) == (True, True, True)
    assert any(f"{TOPIC} is paused (memory)" in line for line in wide)
    row = next(line.split() for line in wide if line.startswith(f"{TOPIC} "))
    assert row[:4] == [TOPIC, "wallet", "?", "23"], "the one that is behind comes first, and so many are left"
    assert "more" in wide[-1]
    assert any("behind" in line and "entries" not in line for line in narrow), "what matters less is left out"

    away = bench.settings(database_url="postgresql://nobody@127.0.0.1:1/none")
    screen.see(away, "public")
    assert any(line.startswith("! all this is 0 s old") for line in drawn(screen, 150, 24))
    assert any(line.startswith(f"{TOPIC} ") for line in drawn(screen, 150, 24)), "what was seen last stays"
    screen.see(bench.settings(redis_url="redis://127.0.0.1:1/0"), "public")
    assert any(line.startswith("! Redis does not answer") for line in drawn(screen, 150, 24))


def test_in_a_terminal_it_draws_until_q_and_leaves_all_as_it_was(bench: RelayHarness) -> None:
    bench.write(3)
    ours, its = pty.openpty()
    fcntl.ioctl(its, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
    before = termios.tcgetattr(its)
    process = subprocess.Popen(
        [sys.executable, "-m", "outbox", "top"],
        cwd=ROOT,
        stdin=its,
        stdout=its,
        stderr=its,
        env=os.environ | {"DATABASE_URL": bench.database_url, "REDIS_URL": bench.redis_url, "TERM": "xterm"},
    )
    bench.processes.append(process)
    seen = b""

    def sees(text: bytes) -> bool:
        nonlocal seen
        seen += os.read(ours, 65536)
        return text in seen

    eventually(lambda: sees(b"3 not sealed"))
    assert termios.tcgetattr(its) != before
    os.write(ours, b"xq")
    eventually(lambda: sees(b"\x1b[?1049l"), message="the terminal's own screen is back")
    assert process.wait(30) == 0
    assert termios.tcgetattr(its) == before


def test_without_a_terminal_it_prints_once(bench: RelayHarness, capsys: pytest.CaptureFixture[str]) -> None:
    bench.write(3)
    top.run(bench.settings(), "public", 1.0)
    shown = capsys.readouterr().out
    assert "3 not sealed" in shown
    assert "\x1b" not in shown
