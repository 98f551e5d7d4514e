"""The problems that both the doctor and `outbox status` report. Each gathers the facts, and these functions decide."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from outbox.diagnostics.findings import Finding, error, split_remedy, warning
from outbox.store.moves import NOT_ADOPTED
from outbox.text.spelling import closest_name
from outbox.transport import is_queue, queue_of, topic_of


def relay_problem(
    *,
    stale: str | None,
    is_moved: bool,
    relays: int | None,
    backlog: str,
    is_relay_expected: bool,
    may_be_restarting: bool = False,
) -> Finding | None:
    """Report that no relay can publish.

    Args:
        stale, is_moved, relays: See `outbox.diagnostics.models.Status`.
        backlog: A description of the unpublished events. Empty if there are none.
        is_relay_expected: False for the doctor. It runs before a relay starts, and an error would prevent that start.
        may_be_restarting: The backlog is no older than a deployment would make it.
    """
    report = error if is_relay_expected else warning
    do = "Start one: outbox relay, or consumer run --relay"
    if stale:
        return error("stale-relay", *split_remedy(stale))
    if is_moved:
        return report("relay-missing", *split_remedy(NOT_ADOPTED))
    if relays == 0 and backlog:
        if may_be_restarting:
            report = warning
        return report("relay-missing", f"no relay is connected: {backlog}", do)
    if relays == 0 and is_relay_expected:
        return warning("relay-missing", "no relay is connected", do)
    return None


def group_missing(name: str, stream: str, do: str) -> Finding:
    """Report a group that Redis is known to lack. The groups of an unusable stream are unknown."""
    what = f"group {name} of stream {stream} is missing from Redis"
    return warning("group-missing", what, do).about(name, [topic_of(stream)])


def unread_topics(published: set[str], subscribed: set[str]) -> Iterator[Finding]:
    """Report the topics that have entries in Redis and no known consumer."""
    for topic in sorted(published - subscribed):
        do = f"{suggest_topic(topic, subscribed)}Check the topic name in the producer, or start a consumer."
        yield warning("topic-unread", f"topic {topic} has events but no consumer", do).about(topics=[topic])


def suggest_topic(topic: str, candidates: Iterable[str]) -> str:
    """Return a sentence that names the most similar topic or queue, or an empty string."""
    names = (queue_of(each) for each in candidates if is_queue(each) == is_queue(topic) and each != topic)
    similar = closest_name(queue_of(topic), names)
    return f"Did you mean {similar}? " if similar else ""
