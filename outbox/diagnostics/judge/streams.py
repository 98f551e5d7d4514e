"""The status of the outbox's streams, their consumer groups and their replay streams."""

from __future__ import annotations

from collections.abc import Iterator

from outbox.diagnostics.facts import Facts, LedgerFacts, OutboxFacts, Replays, StreamFacts, is_server_error
from outbox.diagnostics.judge.consumers import Failures
from outbox.diagnostics.models import GroupStatus, ReplayStreamStatus, StreamStatus
from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.transport import GroupState, replay_stream, topic_of
from outbox.transport.stream.backlogs import StreamBacklog


def stream_status(facts: Facts, stream: StreamFacts, failures: Failures) -> StreamStatus:
    name = stream.head.stream
    unpublished, unpublished_seconds = facts.totals[stream.unpublished]
    has_responded = not is_server_error(stream.marker)
    groups = stream.declared.keys() | {group.name for group in stream.state.groups}
    pause = facts.outbox.pauses.get(name)
    return StreamStatus(
        stream=name,
        batch=stream.head.seq,
        published_batch=stream.published,
        unpublished=unpublished if has_responded else None,
        unpublished_seconds=unpublished_seconds if has_responded else None,
        entries=stream.state.length,
        missing=stream.state.missing,
        paused=pause.reason if pause else None,
        paused_seconds=pause.seconds if pause else None,
        error=str(stream.marker) if isinstance(stream.marker, TransportError) else None,
        groups=[_group_status(facts, stream, group, failures) for group in sorted(groups)],
        oldest_seconds=facts.totals[stream.unowned][1] if stream.unowned else None,
    )


def _group_status(facts: Facts, stream: StreamFacts, name: str, failures: Failures) -> GroupStatus:
    stream_name = stream.head.stream
    group = next((each for each in stream.state.groups if each.name == name), None)
    backlog, backlog_seconds = facts.totals[stream.unacknowledged(name)]
    undelivered = None
    if group and (later := stream.undelivered(group)):
        undelivered = group.undelivered + (facts.totals[later][0] if group.undelivered else 0)
        # PostgreSQL counts whole batches, as of the relay's last inspection. An intact stream is exact.
        if not (is_queue(stream_name) or stream.state.missing):
            backlog = group.pending + undelivered + facts.totals[stream.unpublished][0]
            _, current_seconds = facts.totals[stream.unacknowledged_now(group)]
            if current_seconds is not None:
                backlog_seconds = current_seconds
    dead, waiting = failures.count(stream_name, name)
    return GroupStatus(
        name=name,
        unacknowledged=backlog,
        unacknowledged_seconds=backlog_seconds if backlog else None,
        undelivered=undelivered,
        pending=group.pending if group else 0,
        oldest_pending_seconds=None if is_queue(stream_name) else _pending_seconds(group, facts.now),
        acked_batch=stream.declared.get(name, 0),
        still_seconds=facts.outbox.still_seconds.get((stream_name, name)),
        idle_seconds=group.idle_seconds if group else None,
        there=None if isinstance(stream.marker, TransportError) else group is not None,
        dead=dead,
        waiting=waiting,
        orphaned=group.orphaned if group else None,
        backfill_seconds=facts.outbox.backfill_seconds.get((stream_name, name)),
    )


def replay_owners(outbox: OutboxFacts, ledger: LedgerFacts) -> dict[str, str]:
    """Return the outbox's replay streams that may have entries or failures, with their consumers."""
    owners = {
        replay_stream(topic_of(stream), name): name
        for stream, names in outbox.groups.items()
        if not is_queue(stream)
        for name in names
    }
    topics = {topic_of(head.stream) for head in outbox.heads}
    for source, name in (*(ledger.dead or ()), *(ledger.waiting or ())):
        stream = outbox.status_name(source)
        if topic_of(stream) in topics and stream == replay_stream(topic_of(stream), name):
            owners[stream] = name
    return owners


def replay_statuses(replays: Replays, failures: Failures) -> Iterator[ReplayStreamStatus]:
    """Yield the replay streams that have entries or failures."""
    for (stream, name), backlog in replays.items():
        entries = None
        group = None
        if isinstance(backlog, StreamBacklog):
            entries = backlog.length
            group = next(iter(backlog.groups), None)  # none if the stream does not exist
        dead, waiting = failures.count(stream, name)
        if entries or dead or waiting or (group and group.pending):
            yield ReplayStreamStatus(
                stream=stream,
                group=name,
                entries=entries,
                undelivered=group.undelivered if group else entries,
                pending=group.pending if group else 0,
                oldest_pending_seconds=group.oldest_pending_seconds if group else None,
                dead=dead,
                waiting=waiting,
            )


def _pending_seconds(group: GroupState | None, now: float) -> float | None:
    """Seconds since the group's oldest pending entry was added, by the milliseconds in its id."""
    if group is None or group.oldest_pending is None:
        return None
    return max(0.0, now - int(group.oldest_pending.partition("-")[0]) / 1000)
