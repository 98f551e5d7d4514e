"""The publisher lease in Redis: one hash per outbox, which names the database that publishes it."""

from __future__ import annotations

from dataclasses import astuple, dataclass

from outbox.transport.redis.scripts import Script, ScriptRunner
from outbox.transport.types import or_raise

#: The holder must stay live while Redis is full.
_LEASE = Script.of("redis/lease", flags="allow-oom")

#: Start of a lease's name, which takes the place of the stream name in its key. No topic contains a colon.
LEASE_PREFIX = ":lease:"


@dataclass(frozen=True, slots=True)
class Lease:
    """A publisher lease. Times and stamps are Unix milliseconds by the Redis clock.

    Attributes:
        instance, origin, name, timeline: The holder, see `outbox.store.leases.Database`.
        since: The stamp at which it took over from another database, or 0 if there was no lease.
        stamp: The highest stamp that the holder has stored in its database.
        renewed: Time of the last write. Unlike a stamp, it follows a clock that was set back.
        is_resting: The holder renews rarely, so a disk snapshot is likely to have the highest stamp.
    """

    instance: str
    origin: str
    name: str
    timeline: int
    since: int
    stamp: int
    renewed: int = 0
    is_resting: bool = False


class Leases:
    """Reads and writes leases by `EpochQueries.identity`. Both methods raise `TransportError` if Redis fails."""

    def __init__(self, run: ScriptRunner) -> None:
        self._run = run

    def read(self, outbox: str) -> tuple[int, Lease | None]:
        """Return the time by the Redis clock, and the lease."""
        return self._call(outbox)

    def write(self, outbox: str, expected: Lease | None, lease: Lease) -> bool:
        """Store `lease` if the stored one is `expected` or has the same holder. Return whether it was stored."""
        *fields, _renewed, is_resting = astuple(lease)
        _, found = self._call(outbox, expected.instance if expected else "", *fields, int(is_resting))
        return found is not None and found.instance == lease.instance

    def _call(self, outbox: str, *arguments: object) -> tuple[int, Lease | None]:
        (reply,) = self._run(_LEASE, [(LEASE_PREFIX + outbox, arguments)])
        now, *fields = or_raise(reply)
        if not fields:
            return now, None
        instance, origin, name = (text.decode(errors="replace") for text in fields[:3])
        timeline, since, stamp, renewed = map(int, fields[3:7])
        return now, Lease(instance, origin, name, timeline, since, stamp, renewed, fields[7] == fields[6])
