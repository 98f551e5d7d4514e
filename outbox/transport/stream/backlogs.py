"""The backlog of consumer groups according to Redis alone, for a reader without the outbox's database."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from outbox.errors import TransportError
from outbox.transport.redis.scripts import Script, ScriptRunner
from outbox.transport.stream.replies import decode_name
from outbox.transport.types import Marker

_BACKLOG = Script.of("stream/marker", "stream/backlog")
_LANES = re.compile(rb"[1-9]\d{0,3}")


@dataclass(frozen=True, slots=True)
class GroupBacklog:
    """A group's backlog in one stream. Times are measured by the clock of the stream's server.

    Attributes:
        exists: Whether Redis has the group. If not, every entry is undelivered.
        undelivered: None if Redis cannot count them, as after an external client has deleted an entry.
        seconds: Time since the oldest unacknowledged entry was due for publication. None without a backlog.
        idle_seconds: Time since a member last polled. None if the group has no members.
    """

    name: str
    exists: bool
    pending: int
    oldest_pending_seconds: float | None
    undelivered: int | None
    seconds: float | None
    idle_seconds: float | None


@dataclass(frozen=True, slots=True)
class StreamBacklog:
    """A stream and the requested groups. A stream that does not exist has no groups.

    Attributes:
        added: The entries added since the stream was created, including those that were trimmed.
    """

    length: int
    added: int
    marker: Marker | None
    groups: list[GroupBacklog]


@dataclass(frozen=True, slots=True)
class Publisher:
    """What a relay has stated in a stream's metadata. Both fields are None if no relay has published to it.

    Attributes:
        outbox: The owning outbox (`EpochQueries.identity`).
        lanes: The topic's lane count. It is written with the stream's first event.
    """

    outbox: str | None
    lanes: int | None

    @classmethod
    def parse(cls, outbox: bytes | None, lanes: bytes | None) -> Publisher:
        """Parse the fields. An external client may have written anything."""
        count = int(lanes) if lanes and _LANES.fullmatch(lanes) else None
        return cls(decode_name(outbox) if outbox else None, count)


def read_backlogs(
    run_script: ScriptRunner, groups: Mapping[str, Sequence[str]]
) -> dict[str, StreamBacklog | TransportError]:
    """Return the backlog of the given groups of each stream, in one round trip."""
    replies = run_script(_BACKLOG, [(stream, tuple(names)) for stream, names in groups.items()])
    return {
        stream: reply if isinstance(reply, TransportError) else _parse_stream(*reply)
        for stream, reply in zip(groups, replies, strict=True)
    }


def _parse_stream(length: int, added: int, marker: bytes, groups: Sequence[Any]) -> StreamBacklog:
    return StreamBacklog(length, added, Marker.parse(marker.decode()), [_parse_group(*group) for group in groups])


def _parse_group(
    name: bytes, exists: int, pending: int, pending_ms: int, undelivered: int, backlog_ms: int, idle_ms: int
) -> GroupBacklog:
    return GroupBacklog(
        name=decode_name(name),
        exists=bool(exists),
        pending=pending,
        oldest_pending_seconds=_seconds(pending_ms),
        undelivered=None if undelivered < 0 else undelivered,
        seconds=_seconds(backlog_ms),
        idle_seconds=_seconds(idle_ms),
    )


def _seconds(milliseconds: int) -> float | None:
    return None if milliseconds < 0 else milliseconds / 1000
