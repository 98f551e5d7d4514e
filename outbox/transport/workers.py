"""The list of running workers, for monitoring and for rolling deployments. It contains no payloads.

No guarantee depends on it. If a report is missing, a payload that only its worker can read becomes a dead letter,
``ignore("*")`` skips a type that only its worker handles, and a new kept copy is not filled again after a worker that
does not keep it has stopped.

Each worker has the field ``CONSUMER worker NAME`` in the hash of `outbox.transport.reports`, which every ACL user of
`outbox acl` can access. The value is the Redis time in seconds, a space, and a `WorkerReport` in JSON. It must have no
member ``failures`` or ``streams``: without them, the reader of consumer reports skips the field.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from outbox.transport.redis.servers import Servers, run_command
from outbox.transport.reports import READ_SCRIPT, REPORTS_KEY, WRITE_SCRIPT

#: Interval between the reports of a worker that runs no handler.
IDLE_REPORT_SECONDS: Final = 10
#: The period that `WorkerReport.handlers` covers.
RECENT_MINUTES: Final = 10
#: Delay after which a report is late, and age after which one has expired.
_GRACE_SECONDS, _EXPIRY_SECONDS = 5, 30

_WRITE: Final = f"#!lua flags=allow-oom\n{WRITE_SCRIPT}"
_PURGE: Final = """#!lua flags=allow-oom
local now, flat = redis.call('TIME')[1], redis.call('HGETALL', KEYS[1])
for i = 1, #flat, 2 do
  local age = math.abs(now - (string.match(flat[i + 1], '^%d+') or 0))
  if string.find(flat[i], '^%S+ worker ') and age > tonumber(ARGV[1]) then redis.call('HDEL', KEYS[1], flat[i]) end
end"""


@dataclass(frozen=True, slots=True)
class RunningCall:
    """A handler call that has run for `seconds`. The topic, type and ID are those of the first of its `events`.

    `timeout_seconds` is None if the handler has no timeout, or if the worker's release does not report it.
    """

    topic: str
    type: str
    id: uuid.UUID
    events: int
    seconds: float
    timeout_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class HandlerTotals:
    """The finished calls of one registered type. An empty `type` stands for those that did not fit in a report."""

    type: str
    calls: int
    failed_calls: int
    seconds: float
    longest_seconds: float

    def __add__(self, other: HandlerTotals) -> HandlerTotals:
        return HandlerTotals(
            type=self.type,
            calls=self.calls + other.calls,
            failed_calls=self.failed_calls + other.failed_calls,
            seconds=self.seconds + other.seconds,
            longest_seconds=max(self.longest_seconds, other.longest_seconds),
        )


def sum_by_type(totals: Iterable[HandlerTotals]) -> list[HandlerTotals]:
    """Return one sum per type, with the most time first."""
    sums: dict[str, HandlerTotals] = {}
    for each in totals:
        if each.type in sums:
            sums[each.type] += each
        else:
            sums[each.type] = each
    return sorted(sums.values(), key=lambda each: -each.seconds)


@dataclass(frozen=True, slots=True)
class WorkerReport:
    """The state of a worker `age_seconds` ago.

    Attributes:
        process: ``HOST-PID``, which a configured name may lack.
        calls: The longest of its `running` handler calls, longest first.
        handlers: Its calls that finished in the last `RECENT_MINUTES`.
        database: Identifies its ledger and the run of its PostgreSQL server. Empty if unknown.
        payloads: The digest of each handler's payload type, by registered type.
        copied_topics: Those of its kept copies.
    """

    consumer: str
    name: str
    process: str
    topics: list[str]
    concurrency: int
    uptime_seconds: float
    running: int
    calls: list[RunningCall]
    age_seconds: float = 0.0
    handlers: list[HandlerTotals] = field(default_factory=list)
    database: str = ""
    payloads: dict[str, str] = field(default_factory=dict)
    copied_topics: list[str] = field(default_factory=list)

    @property
    def is_overdue(self) -> bool:
        """Whether the next report is late. A worker that runs a handler reports every second."""
        return self.age_seconds > _GRACE_SECONDS + (0 if self.running else IDLE_REPORT_SECONDS)


class WorkerRegistry:
    """Reads and writes the workers' reports. Every method raises `TransportError` if Redis fails or denies access."""

    def __init__(self, servers: Servers, prefix: str) -> None:
        self._servers, self._key = servers, prefix + REPORTS_KEY

    def write(self, report: WorkerReport) -> None:
        """Replace a worker's report. Works when Redis is out of memory."""
        name = _field(report.consumer, report.name)
        run_command(self._servers, self._key, (b"EVAL", _WRITE, 1, self._key, name, msgspec.json.encode(report)))

    def delete(self, consumer: str, name: str) -> None:
        """Delete a worker's report."""
        run_command(self._servers, self._key, (b"HDEL", self._key, _field(consumer, name)))

    def purge(self) -> None:
        """Delete the expired reports of all consumers' workers."""
        run_command(self._servers, self._key, (b"EVAL", _PURGE, 1, self._key, _EXPIRY_SECONDS))

    def read(self) -> list[WorkerReport]:
        """Return the reports that have not expired, ordered by consumer and name."""
        now, flat = run_command(self._servers, self._key, (b"EVAL", READ_SCRIPT, 1, self._key))
        reports = []
        for value in flat[1::2]:
            written_at, _, text = value.partition(b" ")
            with suppress(ValueError, msgspec.DecodeError):  # a consumer's report, or a malformed one
                if (age := abs(int(now) - int(written_at))) <= _EXPIRY_SECONDS:  # the clock may have been set back
                    reports.append(replace(msgspec.json.decode(text, type=WorkerReport), age_seconds=age))
        return sorted(reports, key=lambda report: (report.consumer, report.name))


def _field(consumer: str, name: str) -> str:
    return f"{consumer} worker {name}"
