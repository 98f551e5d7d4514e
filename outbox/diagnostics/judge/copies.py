"""The descriptions and problems of kept copies.

A problem is an error if the copy is known to be wrong or stuck, and nothing is repairing it. A difference that a resync
has corrected is not a problem.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from outbox.diagnostics.findings import Finding, error, warning
from outbox.diagnostics.judge.failures import database_note
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration
from outbox.transport.copies import Comparison, CopySummary, Differences, Progress
from outbox.transport.reports import ConsumerStatus

#: The words for the keys of `Comparison.wrong_rows`.
_RESULTS: Final = {
    "missing": "missing (inserted)",
    "different": "different (updated)",
    "extra": "extra (deleted)",
    "kept": "extra (not deleted)",
    "rejected": "rejected",
    "undone": "undone by a trigger",
}
#: Shorter waits for a description, for a worker's next survey or for a snapshot are routine.
_ROUTINE_SECONDS: Final = 120.0
FROZEN_REMEDY: Final = (
    "If the field was renamed, list it as 'NEW AS OLD' in keep_copy(columns=[…]) or in the producer's "
    "outbox_record_changes. Otherwise drop the column, or leave it out of keep_copy(columns=[…]) to keep its values."
)


def describe_source(copy: CopySummary) -> str:
    if copy.outbox:
        return f"topic {copy.topic} of outbox {copy.outbox}"
    return f"topic {copy.topic}"


def describe_copy(copy: CopySummary) -> str:
    """Say whether a copy is filled, how far its resync has come, and what the last one found."""
    clauses = ["filled" if copy.is_filled else "not filled"]
    if copy.progress:
        clauses.append(_describe_progress(copy.progress))
    if copy.last and not (copy.may_be_emptied or copy.awaits_deployment):
        clauses.append(_describe_comparison(copy.last))
    if copy.dead_letters:
        clauses.append(f"can be wrong now, because it has {format_count(copy.dead_letters, 'dead letter')}")
    if copy.has_discards:
        clauses.append("can be wrong now, because a dead letter was discarded")
    if copy.frozen:
        clauses.append(f"outdated columns: {', '.join(copy.frozen)}")
    return "; ".join(clauses)


def _describe_progress(progress: Progress) -> str:
    text = "resync stalled" if progress.is_stalled else "resync in progress"
    if progress.total:
        text += f" at {progress.done:,} of {format_count(progress.total, 'row')}"
    if progress.delay:
        text += f" ({progress.delay})"
    return text


def _describe_comparison(last: Comparison) -> str:
    finished_at = datetime.fromtimestamp(last.finished_at, UTC)
    counts = [f"{count:,} {_RESULTS[result]}" for result, count in last.wrong_rows.items() if count]
    text = f"last compared {finished_at:%Y-%m-%d %H:%M:%S} UTC, wrong rows: {', '.join(counts) or 'none'}"
    if last.outboxes:
        text += " (not searched for extra rows, because several outboxes publish the topic)"
    if last.shared_with:
        text += f" (not searched for extra rows, because the table also keeps {', '.join(last.shared_with)})"
    return text


def copy_problems(consumer: ConsumerStatus) -> Iterator[Finding]:
    """Report why a consumer's copies can differ from their sources."""
    for copy in consumer.copies:
        for problem in _problems(copy, consumer):
            yield problem.about(consumer.name, [copy.topic])


def _problems(copy: CopySummary, consumer: ConsumerStatus) -> Iterator[Finding]:
    subject = f"copy {copy.table} of consumer {consumer.name}"
    if copy.mismatch:
        what = f"{subject} cannot be kept: {copy.mismatch}"
        yield error("copy-unsynced", what, "Correct the table or the call of keep_copy.")
        return
    if not copy.is_described:
        report = error if copy.idle_seconds >= _ROUTINE_SECONDS else warning
        yield report(
            "copy-unsynced",
            f"{subject} is not filled, because no relay has described a recorded table on topic {copy.topic}",
            "This is normal for the first 20 seconds. Otherwise check the topic's name, that the producer has called "
            "outbox_record_changes, and that its relay is running.",
        )
        return
    yield from _unfinished_repairs(copy, consumer, subject)
    yield from _wrong_rows(copy, consumer, subject)
    yield from _uncopied_columns(copy, subject)


def _unfinished_repairs(copy: CopySummary, consumer: ConsumerStatus, subject: str) -> Iterator[Finding]:
    """Report what the workers repair by themselves. It is an error only if they are not doing so."""
    progress = copy.progress
    if progress and progress.is_stalled:
        yield error(
            "copy-unsynced",
            f"the resync of {subject} is stalled: {progress.delay}",
            "Check that the producer's relay is running, and read its log and the worker's. The resync continues "
            "when the cause is fixed.",
        )
    if (need := _need_of_worker(copy, consumer)) and (obstacle := _obstacle(consumer)):
        what = f"{subject} {need}, but {obstacle}"
        yield error("copy-unsynced", what, "Start or resume the consumer. A worker then resyncs the copy.")
        return
    is_waiting = progress and progress.delay and not progress.is_stalled
    if progress and is_waiting and not copy.is_filled and progress.seconds >= _ROUTINE_SECONDS:
        yield warning(
            "copy-unsynced",
            f"{subject} is not filled after {format_duration(progress.seconds)}: {progress.delay}",
            "The fill continues when that has ended. Until then, the copy lacks rows or values.",
        )
    if copy.may_be_emptied:
        yield warning(
            "copy-unsynced",
            f"{subject} may have been emptied by a crash or a failover while it was unlogged",
            "A running worker fills it again. To prevent this, use ALTER TABLE … SET LOGGED.",
        )
    if copy.awaits_deployment:
        yield warning(
            "copy-unsynced",
            f"{subject} can miss changes, because it was filled beside workers that may not keep it",
            "Finish the deployment. A worker then fills it again.",
        )
    if copy.has_discards:
        report = error if copy.idle_seconds >= _ROUTINE_SECONDS else warning
        yield report(
            "copy-unsynced",
            f"{subject} lacks the change of a dead letter that was discarded",
            "A worker begins a resync within a minute, if it may read failure_history. "
            "Otherwise run `consumer resync MODULE:NAME`." + database_note(consumer),
        )


def _need_of_worker(copy: CopySummary, consumer: ConsumerStatus) -> str | None:
    """Return why the copy stays wrong unless a worker runs."""
    if copy.progress:
        # Only the consumer's tables can show that `consumer resync` is running it without a worker.
        is_running = consumer.is_local and not copy.progress.is_abandoned
        return None if is_running else "has an unfinished resync"
    if copy.may_be_emptied:
        return "may have been emptied by a crash or a failover while it was unlogged"
    if copy.awaits_deployment:
        return "must be filled again after a deployment"
    if copy.has_discards:
        return "lacks the change of a dead letter that was discarded"
    return None


def _obstacle(consumer: ConsumerStatus) -> str | None:
    """Return why no worker resyncs, if that is known. A recent report covers the restart of a deployment."""
    if consumer.paused or consumer.paused_at:
        return "the consumer is paused"
    is_known = consumer.workers is not None or consumer.reported_seconds is not None
    if is_known and not (consumer.is_running or consumer.is_current):
        return "no worker is running"
    return None


def _wrong_rows(copy: CopySummary, consumer: ConsumerStatus, subject: str) -> Iterator[Finding]:
    """Report what a person must repair."""
    where = database_note(consumer)
    if copy.dead_letters:
        yield error(
            "copy-unsynced",
            f"{subject} can be wrong, because it has {format_count(copy.dead_letters, 'dead letter')}",
            f"Correct the table, and run `consumer dead requeue {consumer.name} --topic {copy.topic}`. A change that "
            "is outdated by then has no effect. If you discard one instead, a worker resyncs the copy." + where,
        )
    if found := _with_rejections(copy):
        cause = f": {copy.error}" if copy.error else ""
        yield error(
            "copy-unsynced",
            f"{subject} could not store or delete {format_count(found.rejected, 'row')}, starting with key "
            f"{found.rejected_key!r}{cause}",
            "Correct the table or the source's row, and run `consumer resync MODULE:NAME`. A worker also tries again "
            "to store rows, at growing intervals." + where,
        )
    if copy.last is None:
        return
    if copy.last.differences.kept:
        yield _kept_rows(copy, copy.last.differences.kept, subject, where)
    if copy.last.differences.undone:
        yield error(
            "copy-unsynced",
            f"{subject} has {format_count(copy.last.differences.undone, 'wrong row')}, because a trigger or rule of "
            "the table undid the correction",
            "Drop the trigger, or leave the column that it sets out of keep_copy(columns=[…]). Then run "
            "`consumer resync MODULE:NAME`." + where,
        )
    if copy.last.shared_with:
        # Distinct keys keep such a table right, until the source removes rows without events.
        report = error if copy.last.follows_change else warning
        yield report(
            "copy-unsynced",
            f"{subject} shares its table with {', '.join(copy.last.shared_with)}, so rows with equal keys overwrite "
            "each other, and extra rows are not found",
            "Give each topic its own table. If the consumer has only changed its topic, wait until five minutes after "
            "its last old worker has stopped. Then run `consumer resync MODULE:NAME`." + where,
        )


def _with_rejections(copy: CopySummary) -> Differences | None:
    """Return the newest differences that have rejected rows. A resync that rejects every row takes long to finish."""
    resyncs = [each for each in (copy.progress, copy.last) if each]
    return next((each.differences for each in resyncs if each.differences.rejected), None)


def _kept_rows(copy: CopySummary, rows: int, subject: str, where: str) -> Finding:
    what = f"{subject} has {format_count(rows, 'row')} that its source lacks"
    progress = copy.progress
    if copy.awaits_deployment:  # an old worker may have inserted them after the snapshot
        return warning("copy-unsynced", what, "Finish the deployment. A worker then counts them again.")
    if progress and progress.may_delete and not progress.is_abandoned:
        return warning("copy-unsynced", what, "Wait for the running resync, which deletes them.")
    return error(
        "copy-unsynced",
        what,
        "Run `consumer resync MODULE:NAME`, which shows such rows and asks before it deletes them. Move any that you "
        "need to another table first." + where,
    )


def _uncopied_columns(copy: CopySummary, subject: str) -> Iterator[Finding]:
    if copy.frozen:
        what = f"{subject} has outdated columns, whose fields its source no longer publishes: {', '.join(copy.frozen)}"
        yield error("copy-unsynced", what, FROZEN_REMEDY)
    if own := [column for column in copy.absent if column not in copy.frozen]:
        yield warning(
            "copy-unsynced",
            f"{subject} has columns for which its source publishes no field: {', '.join(own)}",
            "They keep their values. Ask the producer to list them, or leave them out with keep_copy(columns=[…]).",
        )
