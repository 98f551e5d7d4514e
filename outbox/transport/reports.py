"""Consumers' status reports, which let `outbox status` describe a consumer whose database it cannot read.

The hash ``{@consumers}`` has one field per consumer: the Redis time in seconds, a space, and a JSON object. A worker
whose database is refused writes the field ``NAME refused`` instead, which the accepted workers do not overwrite.
The field ``NAME outboxes`` lists the topics whose outbox a worker refuses (`consumer.worker.feeds`).
The field ``NAME gaps`` lists the streams with pending gaps, for retention (`outbox.relay.pending_gaps`).
The fields ``NAME worker …`` belong to `outbox.transport.workers`.
Delivery never depends on reports. They contain no payloads or error messages.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from typing import Any, Final, Literal

import msgspec

from outbox.defaults import SUMMARY_ROWS as SUMMARY_ROWS
from outbox.errors import AccessDenied, WrongKeyType
from outbox.text.counts import LowerBound
from outbox.transport.copies import CopySummary
from outbox.transport.outcomes import Outcomes
from outbox.transport.redis.servers import Servers, run_command

#: The key, after the prefix. No topic starts with ``@``.
REPORTS_KEY: Final = "{@consumers}"
#: Dead letters up to this age count as `FailureSummary.recent`.
RECENT_SECONDS: Final = 300.0
#: Age up to which a report is current. Workers report about every 5 seconds.
CURRENT_REPORT_SECONDS: Final = 60.0
#: Dead-letter reasons of an event that the outbox's database lost after publishing it: before and after it was applied.
LOST: Final = "lost"
LOST_APPLIED: Final = "lost_applied"
#: The dead-letter reason of the notice that an event was applied, and that one of its commit hooks then failed.
HOOK_FAILED: Final = "hook_failed"
#: The dead-letter reason of an event whose version another event has used.
VERSION_REUSED: Final = "version_reused"
#: Explains the reason ``gap``.
MISSING_VERSION_CAUSES: Final = (
    "Check that every versioned type is handled or ignored with Order.NEXT, and that the missing version is not a dead "
    "letter. A consumer that joined in the middle of a key's history needs Order.KEY"
)
#: Ends the wait of the events with the reason ``no_order``.
NO_ORDER_REMEDY: Final = (
    "Deploy the handler with order=Order.LATEST if each event has the whole state, with order=Order.KEY if every "
    "event must be applied in order, or with order=Order.ANY if the order does not matter"
)
#: Keys, and tasks, named in a `FailureSummary`.
SUMMARY_KEYS: Final = 5

_REFUSED: Final = " refused"
_GAPS: Final = " gaps"
_OUTBOXES: Final = " outboxes"
#: Scripts that write a field with the Redis time, and read that time with all fields.
WRITE_SCRIPT: Final = "return redis.call('HSET', KEYS[1], ARGV[1], redis.call('TIME')[1] .. ' ' .. ARGV[2])"
READ_SCRIPT: Final = "return {redis.call('TIME')[1], redis.call('HGETALL', KEYS[1])}"
_TIME_SCRIPT: Final = "return redis.call('TIME')"
#: Works when Redis is out of memory, because dropping a group is a remedy for that.
_REPLACE_SCRIPT: Final = "#!lua flags=allow-oom\nreturn redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])"


@dataclass(frozen=True, slots=True)
class FailureSummary:
    """A consumer's unapplied events that share a stream, state and cause.

    Attributes:
        state: ``retrying``; ``requeued`` and not attempted yet; ``postponed`` by its handler; ``parked`` for a handler
            or version; or ``dead``.
        cause: The exception class, or the reason code if there was no exception.
        count: A `LowerBound` if the consumer has `SUMMARY_ROWS` waiting events or dead letters.
        oldest_seconds: Time since the earliest first failure or, for dead letters, the earliest dead-lettering.
        recent: Dead letters created in the last `RECENT_SECONDS`.
        keys: For `LOST_APPLIED`, the first `SUMMARY_KEYS` of the events' keys.
        types: For a queue, the first `SUMMARY_KEYS` of the jobs' types, which name their tasks.
        overdue_seconds: Time since the earliest next attempt became due. It is negative before that. None if no
            attempt is planned, or the stored report lacks it.
    """

    stream: str
    state: Literal["retrying", "requeued", "postponed", "parked", "dead"]
    cause: str
    count: int
    oldest_seconds: float
    recent: int = 0
    keys: list[str] = field(default_factory=list)
    types: list[str] = field(default_factory=list)
    overdue_seconds: float | None = None


def with_lower_bounds(failures: Sequence[FailureSummary]) -> list[FailureSummary]:
    """Mark a consumer's counts of waiting events, and of dead letters, if their total has reached `SUMMARY_ROWS`."""
    rows = Counter[bool]()
    for each in failures:
        rows[each.state == "dead"] += each.count
    return [
        replace(each, count=LowerBound(each.count)) if rows[each.state == "dead"] >= SUMMARY_ROWS else each
        for each in failures
    ]


@dataclass(frozen=True, slots=True)
class ReuseSummary:
    """The keys of a topic whose state may be out of date, because a reused version left no dead letter.

    Attributes:
        count: At most `SUMMARY_ROWS` per consumer.
        keys: The first `SUMMARY_KEYS` of them.
        is_outdated: Each key's last recorded event has a lower version than the one that set its state. False if the
            row was stored without ``reused_version`` or a digest, so the producer may have sent the same state again.
    """

    topic: str
    count: int
    keys: list[str]
    is_outdated: bool = False


@dataclass(frozen=True, slots=True)
class GapSummary:
    """A range of a stream that a consumer's database may lack.

    Attributes:
        condition: ``backfilling``, ``stalled``, ``needs_start``, ``skipped`` or ``expired``.
        through: If the range predates the consumer's first start, its last batch.
    """

    stream: str
    condition: str
    problem: str
    remedy: str
    through: int | None = None


@dataclass(frozen=True, slots=True)
class AbsentOutbox:
    """An outbox that a consumer has read, and of which Redis shows no running relay. None is the unnamed outbox."""

    topic: str
    outbox: str | None

    def problem(self, consumer: str) -> str:
        outbox = f"outbox {self.outbox}" if self.outbox else "the unnamed outbox"
        return f"{outbox} has no running relay for {self.topic}, so consumer {consumer} keeps its ledger rows"

    @property
    def remedy(self) -> str:
        return "Start its relay. If it is no longer used, run against its database: outbox retire"


@dataclass(frozen=True, slots=True)
class Pause:
    """An operator's pause.

    Attributes:
        seconds: Its duration so far, by PostgreSQL's clock.
        by, reason: Who began it and why, if known.
    """

    paused_at: datetime
    seconds: float
    by: str | None = None
    reason: str | None = None

    @property
    def since(self) -> str:
        """`paused_at` in ISO 8601 format."""
        return _format_time(self.paused_at)


@dataclass(frozen=True, slots=True)
class BlockingRun:
    """The unfinished run of a schedule, for which a due tick or another run is waiting.

    Attributes:
        state: A ``waiting`` run needs only a free worker, and a ``parked`` one a worker that has its function.
        seconds: How long it has kept them waiting. The time before its first start does not count, once it has started.
    """

    job_id: str
    state: Literal["waiting", "running", "retrying", "postponed", "parked"]
    seconds: float


@dataclass(frozen=True, slots=True)
class ScheduleSummary:
    """A periodic job. Its runs are the scheduled times, in ISO 8601 format; `last_run` is None before the first.

    Attributes:
        state: ``scheduled`` while `next_run` is in the future, and then ``due``. It is ``blocked`` if an earlier run
            delays it, and ``overdue`` if no worker has created its job.
        last_outcome: ``waiting``, ``running``, ``retrying``, ``completed``, ``failed`` or ``cancelled``. None if the
            last run was discarded or its ledger row has expired.
        queue: None until a worker of a version that stores it has run.
        overdue_seconds: How long a run has been waiting for a worker to create or start its job. 0 if none is.
        blocked_by: None unless a due tick or a run is waiting for another run.
        is_ahead: It leaves out the ticks before `next_run`, which it passed while the database's clock was ahead.
    """

    type: str
    definition: str
    last_run: str | None
    next_run: str
    state: Literal["scheduled", "due", "blocked", "overdue"] = "scheduled"
    last_outcome: str | None = None
    last_job_id: str | None = None
    queue: str | None = None
    overdue_seconds: float = 0.0
    blocked_by: BlockingRun | None = None
    is_ahead: bool = False

    @classmethod
    def of(
        cls, type: str, definition: str, last_run: datetime | None, next_run: datetime, *details: Any
    ) -> ScheduleSummary:
        return cls(type, definition, _format_time(last_run) if last_run else None, _format_time(next_run), *details)


def _format_time(instant: datetime) -> str:
    return f"{instant.astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"


@dataclass(frozen=True, slots=True)
class ConsumerStatus:
    """A consumer's subscriptions and failures.

    Attributes:
        topics: Its topics, or its queues as ``queue/NAME``.
        paused: The limit that has paused it: ``dead_letters`` or ``waiting``.
        reported_seconds: Time since a worker last reported. None if there is no report.
        refused_seconds: Time since a worker reported that its database is refused as a copy, if one has.
        paused_at: When an operator paused it, in ISO 8601 format. None if it is not paused by an operator.
        absent_outboxes: None if there is no report, or the stored report has no such list.
        paused_by, pause_reason: See `Pause`.
        workers: Running workers. None if unknown.
        is_local: Whether its failures, gaps and operator's pause come from its tables, and not from its last report.
        schedules: Its periodic jobs. Empty unless `is_local`.
        is_name_shared: Workers on different databases read different topics under its name.
        handled_types, ignored_types: The types that its last report lists. ``*`` stands for every type that is not
            listed. None if there is no report, or the stored report has no such lists.
        copies: Its kept copies, from its tables if they are readable.
        paused_topics: The copied topics that a limit has paused separately, each with a value as for `paused`.
        refused_topics: The topics whose outbox a running worker refuses, because another one has fed its database.
    """

    name: str
    topics: list[str]
    failures: list[FailureSummary] = field(default_factory=list)
    paused: str | None = None
    reported_seconds: float | None = None
    gaps: list[GapSummary] = field(default_factory=list)
    refused_seconds: float | None = None
    paused_at: str | None = None
    absent_outboxes: list[AbsentOutbox] | None = None
    paused_by: str | None = None
    pause_reason: str | None = None
    workers: int | None = None
    is_local: bool = False
    schedules: list[ScheduleSummary] = field(default_factory=list)
    reused_versions: list[ReuseSummary] = field(default_factory=list)
    is_name_shared: bool = False
    handled_types: list[str] | None = None
    ignored_types: list[str] | None = None
    copies: list[CopySummary] = field(default_factory=list)
    paused_topics: dict[str, str] = field(default_factory=dict)
    refused_topics: list[str] = field(default_factory=list)

    def with_pause(self, pause: Pause | None) -> ConsumerStatus:
        """Return a copy that has an operator's pause, if one is given."""
        return replace(self, paused_at=pause.since, paused_by=pause.by, pause_reason=pause.reason) if pause else self

    def ignored_in(self, topic: str) -> frozenset[str]:
        """Return the types that it ignores in a topic. A kept copy receives its types even if they are ignored."""
        copied = [copy.type for copy in self.copies if copy.topic == topic]
        received = {f"{type}.{change}" for type in copied for change in ("saved", "deleted")}
        return frozenset(self.ignored_types or ()) - received

    def ignores(self, topic: str, type: str) -> bool:
        """Return whether it ignores a type in a topic, by name or with ``*``."""
        ignored = self.ignored_in(topic)
        return type in ignored or ("*" in ignored and type not in (self.handled_types or ()))

    def has_left(self, topic: str) -> bool:
        """Return whether its last report omits a topic. Its tables cannot tell, because they keep earlier topics."""
        return self.reported_seconds is not None and topic not in self.topics

    @property
    def is_running(self) -> bool:
        """Whether a worker is running, according to the checkpoints or else to the report."""
        return self.is_current if self.workers is None else self.workers > 0

    @property
    def is_refused(self) -> bool:
        """Whether a running worker's database is refused as a copy."""
        return self.refused_seconds is not None and self.refused_seconds <= CURRENT_REPORT_SECONDS

    @property
    def is_current(self) -> bool:
        """Whether a worker has reported recently."""
        return self.reported_seconds is not None and self.reported_seconds <= CURRENT_REPORT_SECONDS


@dataclass(frozen=True, slots=True)
class PendingGapReport:
    """The streams in which a consumer had a pending gap `seconds` ago."""

    streams: frozenset[str]
    seconds: float


class ConsumerReports:
    """Reads and writes the reports. Every method raises `TransportError` if Redis fails."""

    def __init__(self, servers: Servers, prefix: str) -> None:
        self._servers = servers
        self._key = prefix + REPORTS_KEY

    def write(
        self,
        name: str,
        topics: Sequence[str],
        failures: Sequence[FailureSummary],
        paused: str | None,
        gaps: Sequence[GapSummary] = (),
        paused_at: str | None = None,
        transactional: bool = True,
        absent_outboxes: Sequence[AbsentOutbox] = (),
        paused_by: str | None = None,
        pause_reason: str | None = None,
        reused_versions: Sequence[ReuseSummary] = (),
        handled_types: Iterable[str] = (),
        ignored_types: Iterable[str] = (),
        outcomes: Outcomes | None = None,
        copies: Sequence[CopySummary] = (),
        paused_topics: dict[str, str] | None = None,
    ) -> None:
        """Replace a consumer's report. `transactional` is False if any of its handlers takes no session."""
        text = json.dumps(
            {
                "topics": list(topics),
                "failures": [asdict(each) for each in failures],
                "paused": paused,
                "gaps": [asdict(each) for each in gaps],
                "paused_at": paused_at,
                "paused_by": paused_by,
                "pause_reason": pause_reason,
                "transactional": transactional,
                "absent_outboxes": [asdict(each) for each in absent_outboxes],
                "reused_versions": [asdict(each) for each in reused_versions],
                "handled_types": sorted(handled_types),
                "ignored_types": sorted(ignored_types),
                "outcomes": msgspec.to_builtins(outcomes),
                "copies": [asdict(each) for each in copies],
                "paused_topics": paused_topics or {},
            }
        )
        run_command(self._servers, self._key, (b"EVAL", WRITE_SCRIPT, 1, self._key, name, text))

    def write_refusal(self, name: str, topics: Sequence[str]) -> None:
        """Report that one of a consumer's databases is refused as a copy."""
        self.write(name + _REFUSED, topics, (), None)

    def write_refused_topics(self, name: str, topics: Sequence[str]) -> None:
        """Replace the list of topics whose outbox a worker refuses."""
        text = json.dumps({"topics": list(topics)})
        run_command(self._servers, self._key, (b"EVAL", WRITE_SCRIPT, 1, self._key, name + _OUTBOXES, text))

    def write_pending_gaps(self, name: str, streams: Sequence[str]) -> None:
        """Replace the list of streams in which a consumer has a pending gap."""
        text = json.dumps({"streams": list(streams)})
        run_command(self._servers, self._key, (b"EVAL", WRITE_SCRIPT, 1, self._key, name + _GAPS, text))

    def read_pending_gaps(self) -> dict[str, PendingGapReport]:
        """Return what `write_pending_gaps` wrote, by consumer. See `read`."""
        now, values = self._read_all()
        reports = {}
        for raw, value in values.items():
            with suppress(ValueError, KeyError, TypeError, OverflowError):
                if (name := raw.decode()).endswith(_GAPS):
                    age, report = _decode(value, now)
                    reports[name.removesuffix(_GAPS)] = PendingGapReport(frozenset(map(str, report["streams"])), age)
        return reports

    def read(self) -> dict[str, ConsumerStatus]:
        """Return the reports by consumer. Skips malformed ones, and returns none if the ACL denies access."""
        now, values = self._read_all()
        reports = {}
        for raw, value in values.items():
            with suppress(ValueError, KeyError, TypeError, OverflowError):
                reports[raw.decode()] = _parse(raw.decode(), value, now)
        for field_name in [name for name in reports if name.endswith(_REFUSED)]:
            refusal, name = reports.pop(field_name), field_name.removesuffix(_REFUSED)
            report = reports.get(name) or ConsumerStatus(name, refusal.topics)
            reports[name] = replace(report, refused_seconds=refusal.reported_seconds)
        for name, topics in _refused_topics(values, now).items():
            report = reports.get(name) or ConsumerStatus(name, topics)
            reports[name] = replace(report, refused_topics=topics)
        return reports

    def read_outcomes(self) -> dict[str, tuple[ConsumerStatus, Outcomes | None]]:
        """Return each consumer's report with its outcomes, if it has any. See `read`."""
        now, values = self._read_all()
        reports = {}
        for raw, value in values.items():
            with suppress(ValueError, KeyError, TypeError, OverflowError, msgspec.ValidationError):
                report = _parse(raw.decode(), value, now)
                _, members = _decode(value, now)
                reports[report.name] = report, msgspec.convert(members.get("outcomes"), Outcomes | None)
        return reports

    def now(self) -> float:
        """Return the Unix time by the clock of the reports' server."""
        seconds, microseconds = run_command(self._servers, self._key, (b"EVAL", _TIME_SCRIPT, 1, self._key))
        return int(seconds) + int(microseconds) / 1_000_000

    def is_transactional(self, name: str) -> bool:
        """Return whether a consumer has reported that all its handlers have a transaction. Redis may lose that."""
        try:
            return bool(json.loads(self._read_all()[1][name.encode()].partition(b" ")[2])["transactional"])
        except (ValueError, KeyError, TypeError):
            return False

    def _read_all(self) -> tuple[int, dict[bytes, bytes]]:
        """Return the Redis time and the hash, which is empty if the ACL denies access."""
        try:
            now, flat = run_command(self._servers, self._key, (b"EVAL", READ_SCRIPT, 1, self._key))
        except (AccessDenied, WrongKeyType):
            return 0, {}
        return int(now), dict(zip(flat[::2], flat[1::2], strict=True))

    def remove_topic(self, name: str, topic: str) -> None:
        """Remove a topic from a report that `read` has returned, and keep its age.

        This may overwrite a newer report, which its running worker soon writes again.
        """
        values = self._read_all()[1]
        if value := values.get(name.encode()):
            written_at, _, text = value.partition(b" ")
            report = json.loads(text)
            report["topics"] = [each for each in report["topics"] if each != topic]
            value = written_at + b" " + json.dumps(report).encode()
            run_command(self._servers, self._key, (b"EVAL", _REPLACE_SCRIPT, 1, self._key, name, value))

    def delete(self, name: str) -> bool:
        """Delete a consumer's report, unless the ACL denies access. Return whether it existed."""
        fields = name, name + _REFUSED, name + _GAPS, name + _OUTBOXES
        try:
            return bool(run_command(self._servers, self._key, (b"HDEL", self._key, *fields)))
        except (AccessDenied, WrongKeyType):
            return False


def _decode(value: bytes, now: int) -> tuple[float, Any]:
    """Return a field's age in seconds and its JSON object."""
    written_at, _, text = value.partition(b" ")
    return float(max(0, now - int(written_at))), json.loads(text)


def _refused_topics(values: dict[bytes, bytes], now: int) -> dict[str, list[str]]:
    """Return the current lists of `ConsumerReports.write_refused_topics`, by consumer."""
    refused = {}
    for raw, value in values.items():
        with suppress(ValueError, KeyError, TypeError, OverflowError):
            if (name := raw.decode()).endswith(_OUTBOXES):
                age, report = _decode(value, now)
                if report["topics"] and age <= CURRENT_REPORT_SECONDS:
                    refused[name.removesuffix(_OUTBOXES)] = list(map(str, report["topics"]))
    return refused


def _parse(name: str, value: bytes, now: int) -> ConsumerStatus:
    age, report = _decode(value, now)
    failures = [
        FailureSummary(
            str(each["stream"]),
            each["state"],
            str(each["cause"]),
            int(each["count"]),
            float(each["oldest_seconds"]) + age,
            int(each["recent"]) if age < RECENT_SECONDS else 0,
            list(map(str, each.get("keys", ()))),
            list(map(str, each.get("types", ()))),
            None if each.get("overdue_seconds") is None else float(each["overdue_seconds"]) + age,
        )
        for each in report["failures"]
    ]
    gaps = [
        GapSummary(
            str(each["stream"]),
            str(each["condition"]),
            str(each["problem"]),
            str(each["remedy"]),
            None if each["through"] is None else int(each["through"]),
        )
        for each in report.get("gaps", ())
    ]
    reused_versions = [
        ReuseSummary(
            str(each["topic"]), int(each["count"]), list(map(str, each["keys"])), bool(each.get("is_outdated"))
        )
        for each in report.get("reused_versions", ())
    ]
    topics = list(map(str, report["topics"]))
    paused = str(report["paused"] or "") or None
    since, by, reason = (str(report.get(key) or "") or None for key in ("paused_at", "paused_by", "pause_reason"))
    absent = report.get("absent_outboxes")
    if absent is not None:
        absent = [AbsentOutbox(str(each["topic"]), str(each["outbox"] or "") or None) for each in absent]
    return ConsumerStatus(
        name,
        topics,
        with_lower_bounds(failures),
        paused,
        age,
        gaps,
        paused_at=since,
        absent_outboxes=absent,
        paused_by=by,
        pause_reason=reason,
        reused_versions=reused_versions,
        handled_types=_optional_names(report.get("handled_types")),
        ignored_types=_optional_names(report.get("ignored_types")),
        copies=_parse_copies(report.get("copies", [])),
        paused_topics={str(topic): str(limit) for topic, limit in dict(report.get("paused_topics", ())).items()},
    )


def _parse_copies(copies: object) -> list[CopySummary]:
    """Return none if they are malformed, so that the rest of the report stays readable."""
    try:
        return msgspec.convert(copies, list[CopySummary])
    except msgspec.ValidationError:
        return []


def _optional_names(names: Iterable[object] | None) -> list[str] | None:
    return None if names is None else list(map(str, names))
