"""Data loss in Redis, and whether the relays have republished everything. Needs no database."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime

from outbox.doctor import Finding, error, warning
from outbox.envelope import is_queue
from outbox.errors import StreamUnusable
from outbox.operations.consumer_status import unnamed_streams
from outbox.operations.models import Overview, Recovery, RedisLoss, Thresholds
from outbox.text.formatting import format_duration
from outbox.transport import Marker, Router, queue_of, topic_of
from outbox.transport.losses import LossRecord

#: For how long an incomplete recovery is an error. Nothing can complete it, so it then becomes a warning.
_INCOMPLETE_ERROR_SECONDS = 86_400
#: Topics and queues named in a description.
_NAMED_TOPICS = 5


def redis_losses(transport: Router, topics: Collection[str], identity: str = "") -> list[RedisLoss]:
    """Return the latest loss of each outbox that concerns a database, newest first.

    Args:
        topics: The topics and queues that its consumers read. Other outboxes' losses are limited to these.
        identity: The `EpochQueries.identity` of its own outbox, if it has one.

    Raises:
        TransportError: Redis is unavailable.
    """
    try:
        records = transport.losses.read() if transport.losses else {}
    except StreamUnusable:  # the ACL denies the key, or its node is unavailable
        return []
    losses = []
    for owner, record in records.items():
        is_own = owner == identity
        relevant = record if is_own else _limited_to(record, topics)
        if not record.has_expired and (is_own or relevant.affected):
            losses.append(_assess(transport, relevant, is_own))
    return sorted(losses, key=lambda loss: loss.seconds)


def _limited_to(record: LossRecord, topics: Collection[str]) -> LossRecord:
    affected = frozenset(stream for stream in record.affected if topic_of(stream) in topics)
    pending = {stream: through for stream, through in record.pending.items() if stream in affected}
    return replace(record, affected=affected, pending=pending, incomplete=record.incomplete & affected)


def _assess(transport: Router, record: LossRecord, is_own: bool) -> RedisLoss:
    unfinished = _still_behind(transport, record.pending)
    recovery: Recovery = "complete"
    if unfinished:
        recovery = "unfinished"
    elif record.incomplete:
        recovery = "incomplete"
    return RedisLoss(
        detected_at=f"{datetime.fromtimestamp(record.detected_at, UTC):%Y-%m-%dT%H:%M:%SZ}",
        seconds=record.age_seconds,
        outbox=record.outbox,
        is_own=is_own,
        recovery=recovery,
        topics=_topics(record.affected),
        unfinished_topics=_topics(unfinished),
        incomplete_topics=_topics(record.incomplete),
    )


def _still_behind(transport: Router, pending: Mapping[str, int]) -> list[str]:
    """Return the pending streams that lack their batch. A relay of 0.5.0 republishes without updating the record."""
    with unnamed_streams(transport):  # the names are qualified
        markers = transport.markers(list(pending))
    return [name for name, marker in markers.items() if not isinstance(marker, Marker) or marker.seq < pending[name]]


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
