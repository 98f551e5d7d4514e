"""Text output of ``status`` and ``queues``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import get_args

from outbox.diagnostics.judge.consumers import UngroupedFailures, ungrouped_failures
from outbox.diagnostics.judge.copies import describe_copy, describe_source
from outbox.diagnostics.judge.failures import describe_job_status
from outbox.diagnostics.judge.losses import repaired_losses
from outbox.diagnostics.judge.states import Backlog, ConsumerState
from outbox.diagnostics.models import (
    GroupStatus,
    Overview,
    QueueBacklog,
    QueueStatus,
    RecordedTableStatus,
    ReplayStreamStatus,
    Status,
    StreamStatus,
)
from outbox.doctor import Finding
from outbox.envelope import Priority
from outbox.text.counts import format_count, format_number
from outbox.text.formatting import format_duration, plain
from outbox.transport import queue_of
from outbox.transport.reports import ConsumerStatus


def problem_lines(problems: Sequence[Finding]) -> Iterator[str]:
    """Format problems with their remedies, in the layout of the doctor commands."""
    for problem in problems:
        yield f"{'FAIL' if problem.level == 'error' else 'warn'}  {problem.code}: {plain(problem.what)}"
        if problem.do:
            yield f"      -> {plain(problem.do)}"


def check_lines(
    problems: Sequence[Finding],
    states: Sequence[ConsumerState] = (),
    backlogs: Sequence[Backlog] = (),
    *,
    has_outbox: bool = True,
) -> Iterator[str]:
    """Format the result of ``status --check``. The first line is the verdict or the most important error."""
    if all(problem.level != "error" for problem in problems):
        verdict = "no errors"
        if holdups := list(_holdups(problems, states, backlogs)):
            verdict += f", but {plain(' and '.join(holdups))}"
        elif not problems:
            verdict = "events are flowing" if has_outbox else "published events are flowing"
        if problems:
            verdict += f" ({format_count(len(problems), 'warning')})"
        yield f"ok    {verdict}"
    yield from problem_lines(problems)


def _holdups(
    problems: Sequence[Finding], states: Sequence[ConsumerState], backlogs: Sequence[Backlog]
) -> Iterator[str]:
    """Yield what keeps work from starting, although it is not an error."""
    for each in states:
        if each.state == "catching up":
            yield f"work has waited {format_duration(each.lag_seconds or 0)} for consumer {each.name}"
        elif each.state != "running":
            yield f"consumer {each.name} is {each.state}"
        elif each.waiting:
            yield f"consumer {each.name} has work that is retrying or parked"
    for backlog in backlogs:
        if backlog.count and not backlog.consumer:
            yield f"queue {queue_of(backlog.stream)} has {format_count(backlog.count, 'job')} and no consumer"
    yield from (problem.what for problem in problems if problem.code in ("relay-missing", "delayed-overdue"))


def state_line(state: ConsumerState) -> str:
    """Format a consumer's state."""
    workers = f", {format_count(state.workers, 'worker')}" if state.workers else ""
    return plain(f"consumer {state.name}: {state.state}{workers}. {state.detail}")


def schedule_lines(consumer: ConsumerStatus) -> Iterator[str]:
    """Format the last and next run of a consumer's periodic jobs."""
    for each in consumer.schedules:
        outcome = describe_job_status(each.last_outcome or "outcome unknown")
        last = f"{each.last_run} ({outcome})" if each.last_run else "never"
        due = each.next_run if each.state == "scheduled" else f"{each.state} since {each.next_run}"
        yield plain(f"schedule {each.type} of {consumer.name} ({each.definition}): last run {last}, next run {due}")


def copy_lines(consumer: ConsumerStatus) -> Iterator[str]:
    """Format the state of a consumer's kept copies."""
    for copy in consumer.copies:
        yield plain(f"copy {copy.table} of {consumer.name} ({describe_source(copy)}): {describe_copy(copy)}")


def status_lines(overview: Overview, states: Sequence[ConsumerState] = ()) -> Iterator[str]:
    """Format the status as human-readable lines."""
    found = overview.status
    memory = "?" if found.redis_error else "no limit"
    if found.memory_share is not None:
        memory = f"{found.memory_share:.0%} used"
    relays = "?" if found.relays is None else found.relays
    name = f"outbox {found.outbox} · " if found.outbox else ""
    outbox = f"{name}relays {relays} · epoch {found.epoch}" if found.has_outbox else "no outbox in this database"
    yield f"{outbox} · Redis memory: {memory}"
    if not found.has_outbox:
        yield "unknown here: the producers' relays, and the events that they have not published yet"
    if found.redis_error:
        yield "showing data from PostgreSQL only"
    yield from map(plain, repaired_losses(found.redis_losses))
    for topic, (count, age) in sorted(found.unsealed.items()):
        yield f"topic {topic}: {format_count(count, 'event')} awaiting a relay (oldest {_seconds(age)})"
    yield from _delayed_lines(found)
    yield from map(state_line, states)
    for consumer in found.consumers:
        yield from schedule_lines(consumer)
        yield from copy_lines(consumer)
    yield from map(_recorded_table_line, found.recorded_tables)
    queues = {queue.stream: queue for queue in found.queues or ()}
    for stream in found.streams:
        yield ""
        yield from _stream_lines(stream, found.redis_error)
        if queue := queues.get(stream.stream):
            yield from _queue_lines(queue, stream.groups)
        else:
            yield from map(_group_line, stream.groups)
        for group in stream.groups:
            if group.backfill_seconds is not None:
                yield f"  retention waits for the backfill of {plain(group.name)} ({_seconds(group.backfill_seconds)})"
    for topic in found.unknown_topics:
        yield ""
        absence = "nothing recorded yet in the outbox" if found.has_outbox else "no events in Redis"
        yield f"stream {plain(topic)}  {absence}"
        yield from (f"  group {plain(each.name)}: subscribed" for each in found.consumers if topic in each.topics)
    replays = {(side.stream, side.group) for side in found.side_streams}
    ungrouped = [each for each in ungrouped_failures(overview) if (each.stream, each.consumer) not in replays]
    if found.side_streams or ungrouped:
        yield ""
    for side in found.side_streams:
        pending = "?" if side.entries is None else f"{side.pending:,}"
        yield (
            f"stream {side.stream}  replay for group {side.group}: {format_number(side.entries)} entries, "
            f"{format_number(side.undelivered)} undelivered, {pending} pending"
            f"{_oldest(side.oldest_pending_seconds)}{_failure_counts(side)}"
        )
    for each in ungrouped:
        yield plain(f"stream {each.stream}  consumer {each.consumer}: no group{_failure_counts(each)}")


def _delayed_lines(status: Status) -> Iterator[str]:
    if status.has_outbox and status.delayed_events is None:
        yield "delayed events: ? (this role cannot read outbox_delayed)"
    for topic, count in sorted((status.delayed_events or {}).items()):
        line = f"topic {topic}: {format_count(count.events, 'delayed event')}"
        if count.due:
            line += f", {count.due:,} due{_oldest(count.overdue_seconds)}"
        yield plain(line)


def _recorded_table_line(table: RecordedTableStatus) -> str:
    line = f"table {table.name}: recorded on topic {table.topic}"
    if table.columns:
        line += f", with columns {', '.join(table.columns)}"
    return plain(line)


def _stream_lines(stream: StreamStatus, redis_error: str | None) -> Iterator[str]:
    entries = "1 entry" if stream.entries == 1 else f"{stream.entries:,} entries"
    if stream.is_foreign:
        yield f"stream {plain(stream.stream)}  {'? entries' if stream.error else entries}  not from this database"
        return
    state = f"  PAUSED ({stream.paused}) for {_seconds(stream.paused_seconds)}" if stream.paused else ""
    if redis_error and stream.error == redis_error:
        yield f"stream {stream.stream}  ? entries{state}"
    else:
        state += "  UNUSABLE" if stream.error else ""
        yield f"stream {stream.stream}  {entries}{state}"
    if stream.unpublished:
        yield f"  {format_count(stream.unpublished, 'event')} not published{_oldest(stream.unpublished_seconds)}"
    if stream.missing:
        yield f"  entries removed outside the relay: {stream.missing:,}"
    if not stream.groups and not stream.error:
        yield "  no consumer has read this stream"


def _queue_lines(queue: QueueBacklog, groups: Sequence[GroupStatus]) -> Iterator[str]:
    """Describe jobs by state. A count of unacknowledged events would include jobs that finished after a delayed one."""
    counts, orphaned = queue.counts, f" ({queue.orphaned:,} orphaned)" if queue.orphaned else ""
    yield (
        f"  jobs: {counts['ready']:,} ready{_oldest(queue.oldest_ready_seconds)}, {counts['running']:,} running"
        f"{orphaned}, {counts['delayed']:,} delayed"
    )
    for group in groups:
        progress = "all jobs acknowledged"
        if group.unacknowledged:
            progress = f"has unacknowledged jobs{_oldest(group.unacknowledged_seconds)}"
        yield f"  group {plain(group.name)}: {progress}{_failure_counts(group)}{_presence(group)}"


def _presence(group: GroupStatus) -> str:
    if group.there is False:
        return "  NOT IN REDIS"
    # Not "last seen": before version 7.2, Redis counts only the reads that return entries.
    return "" if group.idle_seconds is None else f"  last read {_seconds(group.idle_seconds)} ago"


def _group_line(group: GroupStatus) -> str:
    name = group.name if group.name.isprintable() else repr(group.name)
    undelivered = format_number(group.undelivered)
    pending = "?" if group.there is None else f"{group.pending:,}"
    since = _oldest(group.unacknowledged_seconds) if group.unacknowledged else ""
    return (
        f"  group {name}: {group.unacknowledged:,} not acknowledged{since}, {undelivered} undelivered, {pending} "
        f"pending{_oldest(group.oldest_pending_seconds)}{_failure_counts(group)}{_presence(group)}"
    )


def _oldest(seconds: float | None) -> str:
    return "" if seconds is None else f" (oldest {_seconds(seconds)})"


QUEUE_COLUMNS = (
    "queue",
    "consumer",
    "ready",
    "oldest",
    "delayed",
    "next due",
    "running",
    "orphaned",
    "waiting",
    "dead",
    "completed",
    "cancelled",
)


def queue_cells(found: QueueStatus) -> tuple[str, ...]:
    consumer = "-" if found.consumer is None else found.consumer
    ended = (found.kept.get(status, 0) for status in ("completed", "cancelled"))
    ready = "/".join(f"{found.ready.get(priority, 0):,}" for priority in get_args(Priority))
    counts = (found.running, found.orphaned, found.waiting, found.dead, *ended)
    return (
        found.queue,
        consumer if consumer.isprintable() else repr(consumer),
        ready if found.whole else f"{ready} INCOMPLETE",
        _seconds(found.oldest_ready_seconds),
        f"{found.delayed:,}",
        found.next_due.isoformat(timespec="seconds").replace("+00:00", "Z") if found.next_due else "-",
        *map(format_number, counts),
    )


def table_lines(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def _failure_counts(group: GroupStatus | ReplayStreamStatus | UngroupedFailures) -> str:
    """Format the consumer's counts of waiting events and dead letters."""
    waiting = f", {group.waiting:,} retrying or parked" if group.waiting else ""
    if group.dead is None:
        return f"{waiting}, ? dead letters"
    if group.dead:
        return f"{waiting}, {format_count(group.dead, 'dead letter')}"
    return waiting


def _seconds(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.1f} s" if value < 120 else f"{value / 60:.0f} min" if value < 7200 else f"{value / 3600:.0f} h"
