"""Data loss in Redis, and whether the relays have republished everything."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from datetime import UTC, datetime

from outbox.diagnostics.facts import LossFacts
from outbox.diagnostics.findings import Finding, error, warning
from outbox.diagnostics.models import Overview, Recovery, RedisLoss, Thresholds
from outbox.envelope import is_queue
from outbox.text.formatting import format_duration
from outbox.transport import queue_of, topic_of

#: For how long an incomplete recovery is an error. Nothing can complete it, so it then becomes a warning.
_INCOMPLETE_ERROR_SECONDS = 86_400
#: Topics and queues named in a description.
_NAMED_TOPICS = 5


def redis_losses(losses: Iterable[LossFacts], now: float) -> list[RedisLoss]:
    """Return the state of each loss's recovery, newest first."""
    return sorted((_assess(loss, now) for loss in losses), key=lambda loss: loss.seconds)


def _assess(loss: LossFacts, now: float) -> RedisLoss:
    record = loss.record
    recovery: Recovery = "complete"
    if loss.behind:
        recovery = "unfinished"
    elif record.incomplete:
        recovery = "incomplete"
    return RedisLoss(
        detected_at=f"{datetime.fromtimestamp(record.detected_at, UTC):%Y-%m-%dT%H:%M:%SZ}",
        seconds=max(0.0, now - record.detected_at),
        outbox=record.outbox,
        is_own=loss.is_own,
        recovery=recovery,
        topics=_topics(record.affected),
        unfinished_topics=_topics(loss.behind),
        incomplete_topics=_topics(record.incomplete),
    )


def _topics(streams: Collection[str]) -> list[str]:
    return sorted(set(map(topic_of, streams)))


def describe_loss(loss: RedisLoss) -> str:
    """Say when Redis lost data, and what was republished."""
    where = f", affecting {_sources(loss.topics)}" if loss.topics else ""
    relay = "The relay"
    if not loss.is_own:
        relay = f"The relay of outbox {loss.outbox}" if loss.outbox else "The producer's relay"
    detection = f"{relay} detected it at {loss.detected_at} ({format_duration(loss.seconds)} ago)"
    return f"Redis lost data{where}. {detection}. {_result(loss)}"


def _result(loss: RedisLoss) -> str:
    sentences = []
    if loss.unfinished_topics:
        sentences.append(f"Republishing is unfinished for {_sources(loss.unfinished_topics)}.")
    if loss.incomplete_topics:
        sentences.append(f"Events of {_sources(loss.incomplete_topics)} were not republished: the outbox lacked them.")
    if loss.recovery == "complete":
        sentences.append("Every unacknowledged event that the outbox retained was republished.")
    sentences.append("A relay cannot restore jobs that were enqueued directly to Redis.")
    return " ".join(sentences)


def _sources(topics: list[str]) -> str:
    names = [f"queue {queue_of(topic)}" if is_queue(topic) else f"topic {topic}" for topic in topics[:_NAMED_TOPICS]]
    if len(topics) > _NAMED_TOPICS:
        return f"{', '.join(names)} and {len(topics) - _NAMED_TOPICS:,} more"
    return ", ".join(names)


def loss_problems(found: Overview, _: Thresholds) -> Iterator[Finding]:
    """Report each loss that is not fully repaired."""
    for loss in found.status.redis_losses:
        what = describe_loss(loss).removesuffix(".")
        if loss.recovery == "unfinished":
            do = "Check that the producer's relay is running, and that the streams are neither paused nor unusable."
            yield error("redis-data-lost", what, do).about(topics=loss.unfinished_topics)
        elif loss.recovery == "incomplete":
            report = error if loss.seconds < _INCOMPLETE_ERROR_SECONDS else warning
            do = "They had expired, or another client deleted them. If they are needed, record them again."
            yield report("redis-data-lost", what, do).about(topics=loss.incomplete_topics)


def repaired_losses(losses: Collection[RedisLoss]) -> list[str]:
    """Describe the losses that `loss_problems` omits."""
    return [describe_loss(loss) for loss in losses if loss.recovery == "complete"]
