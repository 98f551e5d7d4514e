"""Judge all the facts of a site."""

from __future__ import annotations

from outbox.diagnostics.facts import Facts, ForeignFacts
from outbox.diagnostics.judge import consumers as consumer_rules
from outbox.diagnostics.judge.foreign_streams import ForeignStreams
from outbox.diagnostics.judge.losses import redis_losses
from outbox.diagnostics.judge.queues import queue_backlogs
from outbox.diagnostics.judge.streams import replay_statuses, stream_status
from outbox.diagnostics.models import FailureCounts, RecordedTableStatus, Status
from outbox.transport import topic_of


def judge_status(facts: Facts) -> Status:
    outbox = facts.outbox
    redis = facts.redis
    consumers = consumer_rules.consumer_statuses(facts)
    failures = consumer_rules.Failures.of(facts, consumers)
    own = [each for each in consumers if redis.foreign and consumer_rules.is_own(each, outbox)]
    readers = consumer_rules.readers_by_topic(own, facts.ledger)
    foreign = ForeignStreams(facts, redis.foreign or ForeignFacts(), readers, failures)
    foreign_streams = foreign.streams()
    queues = [*queue_backlogs(facts), *foreign.queues()]
    unknown = consumer_rules.unknown_topics(facts, consumers) - {topic_of(each.stream) for each in foreign_streams}
    recorded = [each for each in outbox.tables if each.is_recorded]
    delayed_events = None
    if outbox.exists and outbox.delayed_events is not None:
        delayed_events = dict(outbox.delayed_events)
    return Status(
        relays=outbox.relays,
        epoch=outbox.epoch,
        batch=outbox.batch,
        memory_share=redis.memory_share,
        redis_error=redis.error,
        unsealed=dict(outbox.unsealed),
        streams=[*(stream_status(facts, each, failures) for each in redis.streams), *foreign_streams],
        side_streams=list(replay_statuses({**redis.replays, **foreign.replays()}, failures)),
        stale=redis.stale,
        moved=outbox.is_moved,
        consumers=consumers,
        unknown_topics=sorted(unknown),
        retention_seconds=redis.retention_seconds,
        outbox=outbox.namespace.outbox,
        queues=None if redis.queues is None and not queues else queues,
        unrecorded_tables={table.name: table.fault for table in outbox.tables if table.fault},
        has_outbox=outbox.exists,
        redis_losses=redis_losses(redis.losses, facts.now),
        recorded_tables=[RecordedTableStatus(each.name, each.topic, each.columns) for each in recorded],
        delayed_events=delayed_events,
    )


def judge_failure_counts(facts: Facts) -> FailureCounts:
    """Return what the consumer tables say, without leftover rows."""
    ledger = facts.ledger
    consumers = [each for name, each in ledger.consumers.items() if name not in facts.redis.reports.leftovers]
    readers = sorted((each.name, topic) for each in consumers for topic in each.topics)
    dead = consumer_rules.current_counts(facts, ledger.dead)
    waiting = consumer_rules.current_counts(facts, ledger.waiting)
    return FailureCounts(readers, dead, waiting, consumers)
