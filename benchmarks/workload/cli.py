"""The command line shared by the outbox adapters: ``python -m ADAPTER COMMAND``.

* ``setup``: create the library's tables and the wallets.
* ``record N``: record N events; see ``--help`` for options.
* ``produce``: for each input line, a JSON list of delays in seconds, commit one event after each delay and print the
  times of the commits.
* ``relay``: publish until SIGTERM.
* ``consume``: update one wallet per event until SIGTERM.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import itertools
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

from benchmarks.workload.wallet import AMOUNT, WALLETS

#: Use the library's recommended throughput settings instead of its defaults.
TUNED = bool(os.environ.get("TUNED"))
#: Run the handler that this project is compared with, instead of the library's cheapest.
SAME_HANDLER = bool(os.environ.get("SAME_HANDLER"))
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
    for command in ("setup", "produce", "relay", "consume"):
        commands.add_parser(command)
    recording = commands.add_parser("record")
    recording.add_argument("count", type=int)
    recording.add_argument("--rollback", action="store_true", help="roll back instead of committing")
    recording.add_argument("--hold", action="store_true", help="print `held` and wait for a line before committing")
    recording.add_argument("--id", type=uuid.UUID, help="ID to use for every event")
    recording.add_argument("--version", type=int, help="wallet version")
    recording.add_argument("--wallet", help="wallet for every event (default: cycle through all)")
    recording.add_argument("--amount", type=int, default=AMOUNT)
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
            result = record(_chunks(arguments), before_commit)
        elif arguments.command == "produce":
            commit_times: list[float] = []
            result = record(_on_request(commit_times), lambda: commit_times.append(time.time()))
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


def _on_request(commit_times: list[float]) -> Iterator[list[Event]]:
    """Yield single events at the requested times. A late event does not postpone the following ones."""
    wallets = itertools.cycle(range(WALLETS))
    for request in sys.stdin:
        started = time.monotonic()
        for delay in json.loads(request):
            time.sleep(max(0.0, started + delay - time.monotonic()))
            yield [Event(_uuid7(), f"wallet-{next(wallets)}", _payload(AMOUNT))]
        print(json.dumps(commit_times), flush=True)  # the caller commits before it asks for the next event
        commit_times.clear()


def _chunks(arguments: argparse.Namespace) -> Iterator[list[Event]]:
    extra = {"extra": json.loads(arguments.extra.read_text())} if arguments.extra else {}
    for start in range(0, arguments.count, _EVENTS_PER_TRANSACTION):
        yield [
            Event(
                arguments.id or _uuid7(),
                arguments.wallet or f"wallet-{number % WALLETS}",
                _payload(arguments.amount) | extra,
                arguments.version,
            )
            for number in range(start, min(start + _EVENTS_PER_TRANSACTION, arguments.count))
        ]


def _payload(amount: int) -> dict[str, Any]:
    return {"amount": amount, "at": time.time(), "note": _NOTE}


def _uuid7() -> uuid.UUID:
    """Return a time-ordered UUID, which gives every library good index locality."""
    milliseconds = time.time_ns() // 1_000_000
    return uuid.UUID(int=milliseconds << 80 | 7 << 76 | secrets.randbits(12) << 64 | 2 << 62 | secrets.randbits(62))
