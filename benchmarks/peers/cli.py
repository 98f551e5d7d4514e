"""The command line shared by the outbox adapters: ``python -m benchmarks.peers.with_NAME COMMAND``.

* ``setup``: create the library's tables and the wallets.
* ``record N``: record N events; see ``--help`` for options.
* ``relay``: publish until SIGTERM.
* ``consume``: update one wallet per event until SIGTERM.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import json
import os
import secrets
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.peers.wallet import AMOUNT, WALLETS

#: Use the library's recommended throughput settings instead of its defaults.
TUNED = bool(os.environ.get("TUNED"))
#: Use a batch handler, if the library supports one.
BATCH = bool(os.environ.get("BATCH"))
#: Directory for received payloads. Set only when payloads are compared.
_RECEIVED = os.environ.get("RECEIVED")
_EVENTS_PER_TRANSACTION = 1000
_NOTE = "x" * 120


@dataclass(frozen=True)
class Event:
    """A library-independent event.

    `payload` holds the amount, the Unix time of recording (`at`) and padding to about 200 bytes. An event with a
    `version` describes a wallet's state; libraries that support ordering ignore stale versions.
    """

    id: uuid.UUID
    wallet: str
    payload: dict[str, Any]
    version: int | None = None


class _Rollback(Exception):
    pass


def main(
    *,
    setup: Callable[[], Any],
    record: Callable[[Iterable[list[Event]], Callable[[], None]], Any],
    relay: Callable[[], Any],
    consume: Callable[[], Any],
) -> None:
    """Run the requested command. The callbacks may be coroutine functions.

    `record` receives one list of events per transaction and a function to call before each commit. It must roll back if
    that function raises.
    """
    parser = argparse.ArgumentParser()
    commands = parser.add_subparsers(dest="command", required=True)
    for command in ("setup", "relay", "consume"):
        commands.add_parser(command)
    recording = commands.add_parser("record")
    recording.add_argument("count", type=int)
    recording.add_argument("--rollback", action="store_true", help="roll back instead of committing")
    recording.add_argument("--hold", action="store_true", help="print `held` and wait for a line before committing")
    recording.add_argument("--id", type=uuid.UUID, help="ID to use for every event")
    recording.add_argument("--version", type=int, help="wallet version")
    recording.add_argument("--wallet", help="wallet for every event (default: cycle through all)")
    recording.add_argument("--amount", type=int, default=AMOUNT)
    recording.add_argument(
        "--rate", type=float, help="single-event transactions per second; prints the commit times as JSON"
    )
    recording.add_argument("--extra", type=Path, help="JSON file with additional payload data")
    arguments = parser.parse_args()

    def before_commit() -> None:
        if arguments.hold:
            print("held", flush=True)
            sys.stdin.readline()
        if arguments.rollback:
            raise _Rollback

    try:
        if arguments.command == "record":
            result = record(
                _at_fixed_rate(arguments) if arguments.rate else _chunks(arguments, _EVENTS_PER_TRANSACTION),
                before_commit,
            )
        else:
            result = {"setup": setup, "relay": relay, "consume": consume}[arguments.command]()
        if inspect.iscoroutine(result):
            asyncio.run(result)
    except _Rollback:
        pass


def received(payload: dict[str, Any]) -> None:
    """Save the payload for comparison, if enabled. Every handler calls this first."""
    if _RECEIVED:
        Path(_RECEIVED, str(uuid.uuid4())).write_text(json.dumps(payload))


def _at_fixed_rate(arguments: argparse.Namespace) -> Iterator[list[Event]]:
    """Yield events on a fixed schedule, even after a delay, then print their commit times."""
    committed: list[float] = []
    started = time.time()
    for number, events in enumerate(_chunks(arguments, 1)):
        time.sleep(max(0.0, started + number / arguments.rate - time.time()))
        yield events
        committed.append(time.time())  # the caller commits before requesting the next event
    print(json.dumps(committed))


def _chunks(arguments: argparse.Namespace, size: int) -> Iterator[list[Event]]:
    extra = {"extra": json.loads(arguments.extra.read_text())} if arguments.extra else {}
    for start in range(0, arguments.count, size):
        yield [
            Event(
                arguments.id or _uuid7(),
                arguments.wallet or f"wallet-{number % WALLETS}",
                {"amount": arguments.amount, "at": time.time(), "note": _NOTE, **extra},
                arguments.version,
            )
            for number in range(start, min(start + size, arguments.count))
        ]


def _uuid7() -> uuid.UUID:
    """Return a time-ordered UUID, which gives every library good index locality."""
    milliseconds = time.time_ns() // 1_000_000
    return uuid.UUID(int=milliseconds << 80 | 7 << 76 | secrets.randbits(12) << 64 | 2 << 62 | secrets.randbits(62))
