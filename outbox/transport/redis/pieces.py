"""Publish a part that Redis cannot take in one request.

The limit is found by trial, because a server or proxy may hide it and free memory varies: if a request fails but a
small write succeeds, the request was too large.

Invariants:

* Only the last piece advances the marker. A relay without support for pieces republishes the whole batch.
* Each piece is a compare-and-set on the marker and on the progress, so pieces are added in order and without gaps.
* The first piece of a restart sets the marker to batch 0. The previous marker would claim that nothing is missing.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any, Final, NamedTuple

from outbox import clock
from outbox.envelope import Run
from outbox.errors import TooLarge, TransportError, TransportUnavailable
from outbox.transport.redis.scripts import packed
from outbox.transport.types import Marker, Part

#: Requests up to this size do not fail because of their size: the publish scripts are nearly as large.
SMALL_BYTES: Final = 16 * 1024
#: How long a discovered limit applies. The failure may have had another cause, or the limit may have been raised.
_LIMIT_SECONDS = 60.0
#: Failed requests per part before giving up. Halving the largest batch down to `SMALL_BYTES` takes 15.
_MAX_FAILURES = 20
#: Errors that do not depend on the size of a request.
_UNRELATED: Final = frozenset({"WRONGTYPE", "NOPERM", "CROSSSLOT", "READONLY", "MOVED", "ASK", "OtherOutbox"})

Result = Marker | TransportError | None


class _State(NamedTuple):
    """The reply to a piece (see pieces.lua)."""

    marker: Marker | None
    progress: str
    written: bool


def script_arguments(part: Part, payload: bytes) -> tuple[Any, ...]:
    """Return the first eight arguments of a publish script."""
    mode = "append" if part.append else "restart" if part.restart else ""
    return part.expected or "", part.marker, part.lanes, payload, part.keep_seconds, mode, part.outbox, part.delay_ms


def may_be_too_large(result: Result) -> bool:
    """Return whether the size of a request may explain its result."""
    return isinstance(result, TransportError) and result.code not in _UNRELATED


class PiecePublisher:
    """Publishes parts in pieces and remembers the request size that worked.

    Args:
        call: Runs the publish script for a stream, and returns its reply or error.
    """

    def __init__(self, call: Callable[[str, tuple[Any, ...]], Any]) -> None:
        self._call = call
        self._limit, self._limit_until = 0, 0.0

    @property
    def limit(self) -> float:
        """The size in bytes above which a request is expected to fail."""
        return self._limit if clock.monotonic() < self._limit_until else float("inf")

    def publish(self, part: Part) -> Result:
        """Publish a part, continuing after any pieces that the stream already has. See `Transport.publish`.

        Raises:
            TransportUnavailable: Redis is unreachable.
        """
        events = _Events(part)
        interim = replace(part.marker, seq=0) if part.restart or part.expected is None else part.expected
        state, failures, failed_alone = self._probe(part), 0, -1
        while not isinstance(state, TransportError):
            start = events.resume_at(state.progress) if state.marker == interim else 0
            if not start and state.marker != part.expected:
                return state.marker
            end = events.end_of_piece(start, self.limit)
            progress = events.progress(end) if end < len(events) else ""
            payload = packed(events.runs(start, end))
            arguments = script_arguments(replace(part, expected=state.marker), payload)
            reply = self._send(part.stream, (*arguments, state.progress, progress, interim))
            if not isinstance(reply, TransportError):
                unchanged = not reply.written and reply[:2] == state[:2]  # the stream already has the batch
                if unchanged or (reply.written and not progress):
                    return reply.marker
                state = reply
                continue
            failures += 1
            if not may_be_too_large(reply) or len(payload) <= SMALL_BYTES or failures > _MAX_FAILURES:
                return reply
            before, state = state, self._probe(part)
            if isinstance(state, TransportError) or state[:2] != before[:2]:
                continue  # Redis rejects all writes, or only the reply was lost
            if end - start > 1:
                self._limit, self._limit_until = max(len(payload) // 2, SMALL_BYTES), clock.monotonic() + _LIMIT_SECONDS
            elif failed_alone == start:  # one failure may be a coincidence
                return TooLarge(
                    f"Redis accepts small writes but not event {events.ids[start]} ({len(payload)} bytes): raise "
                    "proto-max-bulk-len, client-query-buffer-limit, maxmemory or the limit of a proxy, or delete the "
                    f"event from the outbox. {reply}"
                )
            else:
                failed_alone = start
        return state

    def _probe(self, part: Part) -> _State | TransportError:
        """Read the stream's state with a small write."""
        arguments = (*script_arguments(part, b""), "", "probe", "")
        try:
            state = _state(self._call(part.stream, arguments))
        except TransportUnavailable as error:
            if error.code != "ConnectionError":
                raise
            state = error
        if isinstance(state, TransportError) and state.code == "ConnectionError":
            return _state(self._call(part.stream, arguments))  # the large request may have closed the connection
        return state

    def _send(self, stream: str, arguments: tuple[Any, ...]) -> _State | TransportError:
        try:
            return _state(self._call(stream, arguments))
        except TransportUnavailable as error:
            return error


class _Events:
    """The events of a part, by index."""

    def __init__(self, part: Part) -> None:
        self._part = part
        self.ids = [event_id for run in part.runs for event_id in run.columns[list(run.names).index("id")]]
        sizes = (sum(map(_size, values)) for run in part.runs for values in zip(*run.columns, strict=True))
        self._offsets = list(accumulate(sizes, initial=0))

    def __len__(self) -> int:
        return len(self.ids)

    def progress(self, count: int) -> str:
        """Identify the first `count` events. The digest changes if one of them is deleted from the outbox."""
        described = " ".join([str(self._part.marker), *self.ids[:count]])
        return f"{count}:{hashlib.sha256(described.encode()).hexdigest()[:32]}"

    def resume_at(self, progress: str) -> int:
        """Return the number of events that `progress` covers, or 0 if it belongs to other events."""
        count = progress.partition(":")[0]
        done = int(count) if count.isdecimal() and len(count) < 10 else 0
        return done if done <= len(self) and progress == self.progress(done) else 0

    def end_of_piece(self, start: int, limit: float) -> int:
        """Return the end of the longest piece from `start` within `limit` bytes. It has at least one event."""
        return min(max(bisect_right(self._offsets, self._offsets[start] + limit) - 1, start + 1), len(self))

    def runs(self, start: int, end: int) -> Sequence[Run]:
        """Return the events from `start` up to `end`, exclusive."""
        runs = []
        for run in self._part.runs:
            if start < len(run) and end > max(start, 0):
                runs.append(Run(run.names, [column[max(start, 0) : end] for column in run.columns]))
            start, end = start - len(run), end - len(run)
        return runs


def _size(value: bytes | str) -> int:
    return len(value if isinstance(value, bytes) else value.encode()) + 5  # at most 5 bytes of msgpack header


def _state(reply: Any) -> _State | TransportError:
    if isinstance(reply, TransportError):
        return reply
    marker, progress, written = reply
    return _State(Marker.parse(marker.decode()), progress.decode(errors="replace"), bool(written))
