"""Describe gaps for logs, metrics, `consumer doctor` and status, so that they all agree."""

from __future__ import annotations

from datetime import UTC
from typing import Final

from consumer.ledger.gaps import Gap
from outbox.text.counts import format_count
from outbox.transport import is_queue, topic_of
from outbox.transport.naming import outbox_of
from outbox.transport.reports import GapSummary

CONDITIONS: Final = ("backfilling", "stalled", "needs_start", "skipped", "expired")
#: A backfill that has not advanced for this long is reported as stalled.
STALLED_SECONDS = 120.0
#: Either value would be wrong for a consumer that continues another one, whose ledger it lacks.
_START_REMEDY: Final = (
    'Set Consumer(start="earliest") to receive them, or start="latest" to skip them. If its handlers ran under another '
    "consumer's name, that would repeat or lose events: run `consumer clone` with a name that has never started instead"
)
#: Both have the cause ``restored``, because workers of 0.9.0 fail on a pending gap with an unknown cause.
_RESTORED = "its database was restored or its group was dropped"
_CHECK_PROCESSES = (
    "Check that the consumer and the relay are running and not paused, and that both have the permissions "
    "that `outbox acl` prints"
)


def summarize_gap(gap: Gap) -> GapSummary | None:
    """Describe a gap, or return None while there is no sign that events are missing."""
    name = gap.consumer
    stream = gap.stream
    dismiss = f"consumer gaps dismiss {name} --stream {stream}"
    if gap.state == "expired":
        since = "now"
        if gap.retained_since:
            since = gap.retained_since.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
        return GapSummary(
            stream,
            "expired",
            f"consumer {name} may lack events of {stream} recorded before {since}, which the outbox no longer "
            f"retains, because {_RESTORED}",
            f"Repair the data from the producer or from a newer backup, then run: {dismiss}",
        )
    if gap.guards_start:
        return _summarize_guard(gap)
    if gap.state == "skipped":
        if not gap.events:
            return None
        outbox = outbox_of(stream)
        where = f" in the database of outbox {outbox}" if outbox else ""
        return GapSummary(
            stream,
            "skipped",
            f"consumer {name} skipped {format_count(gap.events, 'event')} of {stream}, trimmed from Redis before it "
            "first started",
            f'To receive them, set Consumer(start="earliest") or run{where}: outbox replay --topic {topic_of(stream)} '
            f"--group {name}. To ignore them, run: {dismiss}",
            gap.through,
        )
    through = gap.through if gap.cause == "late" else None
    if gap.idle_seconds is None:
        return None
    reason = {
        "restored": _RESTORED,
        "late": "the outbox is new to it" if outbox_of(stream) else "the topic is new to it",
        "unverified": "a restore of its database could not be ruled out",
    }[gap.cause]
    work = "check" if gap.cause == "unverified" or is_queue(stream) else "backfill"
    if gap.idle_seconds > STALLED_SECONDS:
        return GapSummary(
            stream,
            "stalled",
            f"consumer {name} needs a {work} of {stream} because {reason}, but it has not advanced for "
            f"{gap.idle_seconds:.0f} s",
            _CHECK_PROCESSES,
            through,
        )
    if gap.cause == "unverified":
        return None
    events = f" (at most {format_count(gap.events, 'event')} left)" if gap.events else ""
    return GapSummary(
        stream,
        "backfilling",
        f"consumer {name} is running a {work} of {stream} because {reason}{events}",
        "No action is needed while the consumer and the relay are running",
        through,
    )


def _summarize_guard(gap: Gap) -> GapSummary | None:
    unread = f"consumer {gap.consumer} does not read topic {topic_of(gap.stream)}"
    if gap.events:
        return GapSummary(
            gap.stream,
            "needs_start",
            f"{unread}, because it states no start and would skip events of {gap.stream} that only the outbox still "
            f"has (at most {gap.events:,})",
            _START_REMEDY,
            gap.through,
        )
    # Without an end, the stream is usually empty, and then it is being read.
    if gap.through is None or gap.idle_seconds is None or gap.idle_seconds <= STALLED_SECONDS:
        return None
    return GapSummary(
        gap.stream,
        "stalled",
        f"{unread}, because it states no start, and no relay has told it for {gap.idle_seconds:.0f} s whether it would "
        f"skip events of {gap.stream}",
        _CHECK_PROCESSES,
    )
