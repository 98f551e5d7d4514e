"""The descriptions and problems of kept copies. A difference that a resync has corrected is not a problem."""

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
#: A fill that began this long ago and is waiting is reported. Shorter waits for a snapshot are routine.
_SLOW_FILL_SECONDS: Final = 120.0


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
        for problem in _problems(copy, consumer.name, database_note(consumer)):
            yield problem.about(consumer.name, [copy.topic])


def _with_rejections(copy: CopySummary) -> Differences | None:
    """Return the newest differences that have rejected rows. A resync that rejects every row takes long to finish."""
    resyncs = [each for each in (copy.progress, copy.last) if each]
    return next((each.differences for each in resyncs if each.differences.rejected), None)


def _doubts(copy: CopySummary, consumer: str, subject: str, where: str) -> Iterator[Finding]:
    """Report what the last comparison cannot show."""
    progress = copy.progress
    is_waiting = progress and progress.delay and not progress.is_stalled
    if progress and is_waiting and not copy.is_filled and progress.seconds >= _SLOW_FILL_SECONDS:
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
    if copy.dead_letters:
        yield warning(
            "copy-unsynced",
            f"{subject} can be wrong, because it has {format_count(copy.dead_letters, 'dead letter')}",
            f"Correct the table, and run `consumer dead requeue {consumer} --topic {copy.topic}`. A change that is "
            "outdated by then has no effect. If you discard one instead, resync the copy." + where,
        )
    if copy.last and copy.last.shared_with:
        yield warning(
            "copy-unsynced",
            f"{subject} shares its table with {', '.join(copy.last.shared_with)}, so rows with equal keys overwrite "
            "each other, and extra rows are not found",
            "Give each topic its own table. If the consumer has only changed its topic, wait until five minutes after "
            "its last old worker has stopped. Then run `consumer resync MODULE:NAME`." + where,
        )


def _problems(copy: CopySummary, consumer: str, where: str) -> Iterator[Finding]:
    """Report one copy. `where` ends each remedy that names a `consumer` command."""
    subject = f"copy {copy.table} of consumer {consumer}"
    if copy.mismatch:
        what = f"{subject} cannot be kept: {copy.mismatch}"
        yield error("copy-unsynced", what, "Correct the table or the call of keep_copy.")
        return
    if not copy.is_described:
        yield warning(
            "copy-unsynced",
            f"{subject} is not filled, because no relay has described a recorded table on topic {copy.topic}",
            "This is normal for the first 20 seconds. Otherwise check the topic's name, that the producer has called "
            "outbox_record_changes, and that its relay is running and is newer than 0.6.0.",
        )
        return
    if copy.progress and copy.progress.is_stalled:
        yield error(
            "copy-unsynced",
            f"the resync of {subject} is stalled: {copy.progress.delay}",
            "Check that the producer's relay is running, and read its log and the worker's. The resync continues "
            "when the cause is fixed.",
        )
    yield from _doubts(copy, consumer, subject, where)
    if found := _with_rejections(copy):
        cause = f": {copy.error}" if copy.error else ""
        yield error(
            "copy-unsynced",
            f"{subject} could not store or delete {format_count(found.rejected, 'row')}, starting with key "
            f"{found.rejected_key!r}{cause}",
            "Correct the table or the source's row, and run `consumer resync MODULE:NAME`. A worker also tries again "
            "to store rows, at growing intervals." + where,
        )
    if copy.last and copy.last.differences.kept:
        what = f"{subject} has {format_count(copy.last.differences.kept, 'row')} that its source lacks"
        yield warning("copy-unsynced", what, "To delete such rows, run `consumer resync MODULE:NAME`." + where)
    if copy.last and copy.last.differences.undone:
        yield warning(
            "copy-unsynced",
            f"{subject} has {format_count(copy.last.differences.undone, 'wrong row')}, because a trigger or rule of "
            "the table undid the correction",
            "Drop the trigger, or leave the column that it sets out of keep_copy(columns=[…]). Then run "
            "`consumer resync MODULE:NAME`." + where,
        )
    if copy.absent:
        yield warning(
            "copy-unsynced",
            f"{subject} has columns for which its source publishes no field: {', '.join(copy.absent)}",
            "They keep their values. Ask the producer to list them, or leave them out with keep_copy(columns=[…]).",
        )
