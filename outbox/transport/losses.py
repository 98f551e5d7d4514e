"""The latest data loss in Redis that each outbox's relays have detected. Delivery never depends on it.

Each outbox has the field ``@loss IDENTITY`` in the hash of `outbox.transport.reports`, which every ACL user of
`outbox acl` can read. The value is the Redis time in seconds, a space, and a `LossRecord` in JSON. It must have no
member ``failures``: without it, the reader of consumer reports skips the field.
"""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from outbox.transport.redis.servers import Servers, run_command
from outbox.transport.reports import READ_SCRIPT, REPORTS_KEY, WRITE_SCRIPT

#: Age at which readers ignore a record and relays delete it.
EXPIRY_SECONDS: Final = 7 * 86_400

_FIELD_PREFIX: Final = "@loss "
#: Eviction loses data when Redis is full.
_WRITE: Final = f"#!lua flags=allow-oom\n{WRITE_SCRIPT}"


@dataclass(frozen=True, slots=True)
class LossRecord:
    """A loss and the state of its recovery. Streams have their qualified names.

    Attributes:
        detected_at: Unix seconds by the relay's clock, like the time of its log record.
        outbox: The outbox's name, if it has one.
        affected: The streams that lost data.
        pending: For each of them that has not caught up, the batch that was its newest at the loss.
        incomplete: Those of them with unacknowledged events that the outbox no longer had.
    """

    detected_at: Annotated[int, msgspec.Meta(ge=0, lt=2**35)]
    outbox: str | None
    affected: frozenset[str]
    pending: dict[str, int]
    incomplete: frozenset[str]

    @property
    def age_seconds(self) -> float:
        """The time since the detection."""
        return max(0.0, time.time() - self.detected_at)

    @property
    def has_expired(self) -> bool:
        return self.age_seconds >= EXPIRY_SECONDS


class LossRecords:
    """Reads and writes the records by `EpochQueries.identity`. Every method raises `TransportError` if Redis fails."""

    def __init__(self, servers: Servers, prefix: str) -> None:
        self._servers = servers
        self._key = prefix + REPORTS_KEY

    def read(self) -> dict[str, LossRecord]:
        """Return the records of all outboxes, including expired ones. Skips malformed ones."""
        _, flat = run_command(self._servers, self._key, (b"EVAL", READ_SCRIPT, 1, self._key))
        records = {}
        for raw, value in zip(flat[::2], flat[1::2], strict=True):
            field = raw.decode(errors="replace")
            if field.startswith(_FIELD_PREFIX):
                with suppress(ValueError, msgspec.DecodeError):
                    record = msgspec.json.decode(value.partition(b" ")[2], type=LossRecord)
                    records[field.removeprefix(_FIELD_PREFIX)] = record
        return records

    def write(self, identity: str, record: LossRecord) -> None:
        """Replace an outbox's record."""
        text = msgspec.json.encode(record, order="deterministic")
        run_command(self._servers, self._key, (b"EVAL", _WRITE, 1, self._key, _FIELD_PREFIX + identity, text))

    def delete(self, identity: str) -> None:
        """Delete an outbox's record."""
        run_command(self._servers, self._key, (b"HDEL", self._key, _FIELD_PREFIX + identity))
