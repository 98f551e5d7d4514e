"""The order in which two events of a key were recorded.

Neither available fact suffices alone. Producers' clocks differ slightly, and a stream has commit order only until an
event is published again. Unless its ID is a UUIDv7, an event has only `Envelope.time`, which is the time of recording
by default, but which the application may set to any value.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from outbox.envelope import Envelope

#: Producers' clocks are assumed to differ by less than this.
_MAX_SKEW_MICROSECONDS = 5_000_000
_STREAM_ID = re.compile(r"(\d+)-(\d+)")


class Origin(NamedTuple):
    """When an event was recorded, and where it was published. Origins sort by their producers' clocks.

    Attributes:
        microseconds: Since the Unix epoch.
        event_id: In hexadecimal; empty if unknown. UUIDv7 IDs increase within a process, and so break ties.
        stream_id: The receipt of its delivery; empty if that says nothing about the order.
    """

    microseconds: int
    event_id: str
    stream_id: str

    @classmethod
    def of(cls, event: Envelope, stream_id: str) -> Origin:
        event_id = event.id.hex
        if _is_uuid7(event_id):
            microseconds = (event.id.int >> 80) * 1000
        elif event.time:
            microseconds = round(event.time.timestamp() * 1_000_000)
        else:
            published_ms, _ = _position(stream_id) or (0, 0)
            microseconds = published_ms * 1000
        return cls(microseconds, event_id, stream_id)

    @classmethod
    def unknown(cls, applied_microseconds: int) -> Origin:
        """Return the latest possible origin of an event, given only when it was applied."""
        return cls(applied_microseconds, "", f"{applied_microseconds // 1000}-0")

    @property
    def may_be_misdated(self) -> bool:
        """Whether its time may be one that the application has set."""
        return bool(self.event_id) and not _is_uuid7(self.event_id)

    def moved_to(self, later: Origin) -> Origin:
        """Return this event's origin, as if it had been recorded and published together with a `later` one.

        Its ID then cannot break a tie in time. The extra microsecond makes `is_after` leave that to the stream.
        """
        return Origin(later.microseconds + 1, self.event_id, later.stream_id)

    def is_after(self, other: Origin) -> bool:
        """Whether this event was recorded later. The stream must confirm that, unless the times leave no doubt."""
        if self.event_id == other.event_id:
            return False
        lead = self.microseconds - other.microseconds
        is_ordered_by_id = lead == 0 and _is_uuid7(self.event_id) and _is_uuid7(other.event_id)
        is_tie = abs(lead) <= 1 and not is_ordered_by_id
        if self < other and not is_tie:
            return False
        if lead > _MAX_SKEW_MICROSECONDS and not (self.may_be_misdated or other.may_be_misdated):
            return True
        position = _position(self.stream_id)
        other_position = _position(other.stream_id)
        if position is None or other_position is None:
            return not is_tie
        return position >= other_position

    def may_precede(self, other: Origin) -> bool:
        """Whether either the producers' clocks or the stream place this event first."""
        if self < other:
            return True
        position = _position(self.stream_id)
        other_position = _position(other.stream_id)
        return position is not None and other_position is not None and position < other_position


def _is_uuid7(event_id: str) -> bool:
    """Check the version and the variant. `UUID.version` is slower."""
    return event_id[12:13] == "7" and event_id[16] in "89ab"


def _position(stream_id: str) -> tuple[int, int] | None:
    """Return the time in milliseconds and the sequence number of a Redis entry; None for any other text."""
    match = _STREAM_ID.fullmatch(stream_id)
    if match is None:
        return None
    return int(match[1]), int(match[2])
