"""The publication times of stream entries, in Unix milliseconds by the clock of the stream's server.

An entry's ID states when it was added. That is misleading if it was added late or again, after a pause, after a loss of
data or by a replay. publish.lua therefore records the delay of such entries, which count as published when their batch
was sealed.

Invariant: only durations pass between servers, and every error makes a time later, never earlier.
"""

from __future__ import annotations

from collections.abc import Sequence

from outbox.transport.redis.scripts import Script, ScriptRunner
from outbox.transport.types import or_raise

_TIMES = Script.of("stream/marker", "stream/times")
_NOW = Script.of("stream/now")


class PublicationTimes:
    """Reads publication times. Every method may raise `TransportError`."""

    def __init__(self, run_script: ScriptRunner) -> None:
        self._run_script = run_script

    def now(self, streams: Sequence[str]) -> int:
        """Return the current time. If the streams are on several servers, use the clock that is furthest behind."""
        replies = self._run_script(_NOW, [(stream, ()) for stream in streams])
        return min(int(or_raise(reply)) for reply in replies)

    def of(self, stream: str, receipts: Sequence[str]) -> list[int] | None:
        """Return the time of each entry, or None if Redis has lost one of them."""
        (reply,) = self._run_script(_TIMES, [(stream, tuple(receipts))])
        return or_raise(reply) or None
