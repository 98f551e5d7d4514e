"""The problems of streams that the relay has paused, cannot use or has not republished."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from outbox.diagnostics.findings import Finding, error, split_remedy, warning
from outbox.diagnostics.judge.foreign_streams import lost_sources
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.models import Overview, Status, StreamStatus, Thresholds
from outbox.text.formatting import format_duration
from outbox.transport import is_queue, queue_of, topic_of

_GENERAL_REMEDIES = {
    "length": "Publishing resumes when the backlog shrinks.",
    "memory": "To make room in Redis, free memory or raise maxmemory.",
}


def stream_problems(found: Overview, thresholds: Thresholds) -> Iterator[Finding]:
    """Report each unusable stream, and each paused topic or queue."""
    lost = set(map(found.facts.outbox.status_name, lost_sources(found.facts)))
    unavailable = {each.head.stream for each in found.facts.redis.streams if each.has_redis_error}
    paused: dict[tuple[str, str], list[StreamStatus]] = {}
    for stream in found.status.streams:
        if stream.paused:
            paused.setdefault((topic_of(stream.stream), stream.paused), []).append(stream)
        if stream.stream in lost:
            yield _not_republished(found.status, thresholds, stream)
        elif stream.error and stream.stream not in unavailable:
            yield _unusable(found.status, stream)
    for (topic, reason), lanes in paused.items():
        if is_queue(topic):
            source = f"queue {queue_of(topic)}"
            cause, remedy = _queue_cause(found.status, thresholds, queue_of(topic))
        else:
            source = f"topic {topic}"
            cause, remedy = _topic_cause(found.status, thresholds, topic, lanes)
        duration = format_duration(max(lane.paused_seconds or 0 for lane in lanes))
        what = f"publishing to {source} has been paused for {duration} by the {reason} limit"
        if cause:
            what += f": {cause}"
        do = f"{remedy} {_GENERAL_REMEDIES.get(reason, '')}".strip()
        yield error("stream-paused", what, do).about(topics=[topic])


def _not_republished(status: Status, thresholds: Thresholds, stream: StreamStatus) -> Finding:
    """Only a warning if the consumers are running: a relay does not restore a topic that has no retained events."""
    topic = topic_of(stream.stream)
    what = f"the backlog of stream {stream.stream} is unknown: {stream.error}"
    do = (
        "Check that the producer's relay is running, with the same REDIS_URL and OUTBOX_KEY_PREFIX. If it is, the "
        "topic has had no recent events, and its next one ends this report."
    )
    readers = {each.name for each in status.consumers if topic in each.topics and each.is_local}
    for state in consumer_states(status, thresholds):
        if state.name in readers and state.state == "absent":
            what = f"consumer {state.name} is not running, and {what}"
            return error("redis-data-lost", what, f"Start the consumer. {do}").about(state.name, [topic])
    return warning("redis-data-lost", what, do).about(topics=[topic])


def _unusable(status: Status, stream: StreamStatus) -> Finding:
    if not stream.is_foreign:
        what = f"stream {stream.stream} cannot be used: {stream.error}"
        return error("stream-unusable", *split_remedy(what, "Run: outbox doctor"))
    # A producer's Redis user may be restricted to its own topics, which does not delay any event.
    report = warning if status.has_outbox else error
    return report(
        "stream-unusable",
        f"the backlog of stream {stream.stream} is unknown: {stream.error}",
        f"Check that the Redis user may read {topic_of(stream.stream)} (`outbox acl`), and run `consumer doctor`.",
    )


def _topic_cause(status: Status, thresholds: Thresholds, topic: str, lanes: Sequence[StreamStatus]) -> tuple[str, str]:
    """Return why a topic's entries remain in Redis, and the remedy. Both are empty if none need to remain."""
    if not any(lane.entries for lane in lanes):
        return "", ""
    groups = [group for lane in lanes for group in lane.groups]
    if not groups:
        remedy = "Start a consumer before the events expire. To discard them now, pass their types to its `ignore`."
        return "no consumer reads it", remedy
    behind = [group for group in groups if group.outstanding != 0]
    if not behind:
        return "", ""
    name = max(behind, key=lambda group: group.unacknowledged).name
    leave = f"leave the topic for good with `outbox drop-group {name} --topic {topic}`."
    if all(group.name == name for group in groups):
        leave += " Leaving frees no memory, because no other consumer reads the topic."
    if any(each.name == name and each.state == "absent" for each in consumer_states(status, thresholds)):
        return f"consumer {name} is not running", f"Start it, or {leave}"
    if any(each.name == name and each.has_left(topic) for each in status.consumers):
        return f"consumer {name} no longer reads it", f"Subscribe it again, or {leave}"
    return _behind(name)


def _queue_cause(status: Status, thresholds: Thresholds, name: str) -> tuple[str, str]:
    """Return why a queue's jobs remain in Redis, and the remedy. Both are empty if it has none."""
    queue = next((each for each in status.queues or () if each.queue == name), None)
    if queue is None or not (queue.counts["ready"] or queue.counts["delayed"]):
        return "", ""
    cancel = f"remove jobs with `consumer jobs cancel {name} ID`."
    if not queue.group:
        return "no consumer reads it", f"Start a consumer, or {cancel}"
    if any(each.name == queue.group and each.state == "absent" for each in consumer_states(status, thresholds)):
        return f"consumer {queue.group} is not running", f"Start it, or {cancel}"
    if queue.counts["delayed"] > queue.counts["ready"]:
        return "most of its jobs are delayed", f"Wait until they are due, or {cancel}"
    return _behind(queue.group)


def _behind(consumer: str) -> tuple[str, str]:
    return f"consumer {consumer} is behind", "Check that it is neither paused nor stalled, and add processes if needed."
