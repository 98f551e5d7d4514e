"""The list of running workers, for monitoring and for rolling deployments. It contains no payloads.

After Redis has lost its data or was unreachable, the list lacks live workers until they report again. ``ignore("*")``
discards events on the ground that a worker is missing, so it uses `WorkerRegistry.survey`, which tells when that is
proof. For other readers, a payload that only the missing worker can read becomes a dead letter, and a new kept copy is
not filled again after a missing worker that does not keep it has stopped.

Each worker has the field ``CONSUMER worker NAME`` in the hash of `outbox.transport.reports`, which every ACL user of
`outbox acl` can access. The value is the Redis time in seconds, a space, and a `WorkerReport` in JSON. It must have no
member ``failures`` or ``streams``: without them, the reader of consumer reports skips the field.
The field ``@workers`` has the Redis time since which the list is intact, a space, and the server's ``run_id``.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from outbox.scheduler import Timer
from outbox.transport.redis.servers import Servers, run_command
from outbox.transport.reports import READ_SCRIPT, REPORTS_KEY, WRITE_SCRIPT

#: Interval between the reports of a worker that runs no handler.
IDLE_REPORT_SECONDS: Final = 10
#: The period that `WorkerReport.handlers` covers.
RECENT_MINUTES: Final = 10
#: Delay after which a report is late, and age after which one has expired.
_GRACE_SECONDS, _EXPIRY_SECONDS = 5, 30
#: Every live worker reports within this time.
REPORT_WITHIN_SECONDS: Final = IDLE_REPORT_SECONDS + _GRACE_SECONDS

_WRITE: Final = f"#!lua flags=allow-oom\n{WRITE_SCRIPT}"
_RUN_ID: Final = """#!lua flags=allow-oom
local info = redis.pcall('INFO', 'server')  -- some providers deny it
local run_id = type(info) == 'string' and string.match(info, 'run_id:(%x+)') or 'unknown'
"""
#: Deletes the expired reports, and returns the time, the time since which the list is intact, and the other reports.
#: The list begins again if Redis has lost it, if another server may have an earlier state, or if nobody could report.
_SURVEY: Final = f"""{_RUN_ID}
local now, flat = redis.call('TIME')[1], redis.call('HGETALL', KEYS[1])
local current, has_expired, since = {{}}, false, nil
for i = 1, #flat, 2 do
  local written_at, text = string.match(flat[i + 1], '^(%d+) (.*)')
  if flat[i] == '@workers' and text == run_id then
    since = written_at
  elseif string.find(flat[i], '^%S+ worker ') then
    if math.abs(now - (written_at or 0)) > tonumber(ARGV[1]) then
      redis.call('HDEL', KEYS[1], flat[i])
      has_expired = true
    else
      table.insert(current, flat[i + 1])
    end
  end
end
if not since or (has_expired and #current == 0) then
  since = now
  redis.call('HSET', KEYS[1], '@workers', since .. ' ' .. run_id)
end
return {{now, since, current}}"""
_DECLARE_COMPLETE: Final = f"{_RUN_ID}return redis.call('HSET', KEYS[1], '@workers', '0 ' .. run_id)"


@dataclass(frozen=True, slots=True)
class RunningCall:
    """A handler call that has run for `seconds`. The topic, type and ID are those of the first of its `events`.

    `timeout_seconds` is None if the handler has no timeout.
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
        self._servers = servers
        self._key = prefix + REPORTS_KEY
        self._after_outage = Timer()

    def write(self, report: WorkerReport) -> None:
        """Replace a worker's report. Works when Redis is out of memory."""
        name = _field(report.consumer, report.name)
        run_command(self._servers, self._key, (b"EVAL", _WRITE, 1, self._key, name, msgspec.json.encode(report)))

    def delete(self, consumer: str, name: str) -> None:
        """Delete a worker's report."""
        run_command(self._servers, self._key, (b"HDEL", self._key, _field(consumer, name)))

    def read(self) -> list[WorkerReport]:
        """Return the reports that have not expired, ordered by consumer and name."""
        now, flat = run_command(self._servers, self._key, (b"EVAL", READ_SCRIPT, 1, self._key))
        return _decode(flat[1::2], int(now))

    def survey(self) -> tuple[list[WorkerReport], int]:
        """Like `read`, but delete the expired reports, and also return the seconds until the list is complete."""
        command = (b"EVAL", _SURVEY, 1, self._key, _EXPIRY_SECONDS)
        now, since, values = run_command(self._servers, self._key, command)
        intact_seconds = abs(int(now) - int(since))  # the clock may have been set back
        seconds = max(REPORT_WITHIN_SECONDS - intact_seconds, self._after_outage.remaining_seconds())
        return _decode(values, int(now)), math.ceil(seconds)

    def note_outage(self) -> None:
        """Call when Redis is unavailable. A worker that starts meanwhile cannot report, which leaves no trace there."""
        self._after_outage.reset(REPORT_WITHIN_SECONDS)

    def declare_complete(self) -> None:
        """State that no worker is missing from the list, which a test knows of its own key prefix."""
        run_command(self._servers, self._key, (b"EVAL", _DECLARE_COMPLETE, 1, self._key))


def _decode(values: Iterable[bytes], now: int) -> list[WorkerReport]:
    reports = []
    for value in values:
        written_at, _, text = value.partition(b" ")
        with suppress(ValueError, msgspec.DecodeError):  # another kind of field, or a malformed one
            if (age := abs(now - int(written_at))) <= _EXPIRY_SECONDS:  # the clock may have been set back
                reports.append(replace(msgspec.json.decode(text, type=WorkerReport), age_seconds=age))
    return sorted(reports, key=lambda report: (report.consumer, report.name))


def _field(consumer: str, name: str) -> str:
    return f"{consumer} worker {name}"
