"""Read all the facts of a status. What Redis is asked depends on the tables and on its earlier replies."""

from __future__ import annotations

import time
from collections.abc import Sequence

from outbox.diagnostics.connections import Site
from outbox.diagnostics.facts import (
    Facts,
    LedgerFacts,
    OutboxFacts,
    RedisFacts,
    ReportFacts,
    StreamFacts,
    is_server_error,
)
from outbox.diagnostics.judge.consumers import is_own, merge_consumers, readers_by_topic
from outbox.diagnostics.judge.streams import replay_owners
from outbox.diagnostics.read import redis
from outbox.diagnostics.read.foreign_streams import read_foreign_streams
from outbox.diagnostics.read.ledger import read_ledger
from outbox.diagnostics.read.outbox import read_outbox
from outbox.relay.recovery.lease import Candidate
from outbox.relay.streams import stale_reason
from outbox.transport import topic_of


def read_facts(site: Site, count_limit: int, *, with_foreign: bool = True, with_replays: bool = False) -> Facts:
    """Read a site. Without replay streams, the number of round trips is independent of the number of streams.

    Args:
        count_limit: The limit for counting unsealed and waiting events.
        with_foreign: Whether to read the streams of other outboxes.

    Raises:
        psycopg.Error: PostgreSQL failed. A failure of Redis is returned in `RedisFacts.error`.
    """
    outbox = read_outbox(site, count_limit)
    ledger = read_ledger(site, count_limit)
    in_redis = _read_redis(site, outbox, ledger, with_foreign, with_replays)
    ranges = {part for stream in in_redis.streams for part in stream.ranges()}
    with site.timeout():
        totals = site.store.batches.range_totals(site.connection, ranges) if site.store else {}
    return Facts(outbox, ledger, in_redis, totals, time.time(), with_foreign)


def _read_redis(
    site: Site, outbox: OutboxFacts, ledger: LedgerFacts, with_foreign: bool, with_replays: bool
) -> RedisFacts:
    transport = site.transport
    requests = redis.Requests()
    memory_share = requests.attempt(transport.memory_share)
    streams = requests.attempt(redis.read_streams, transport, outbox) or redis.unread_streams(outbox, requests.error)
    retention_seconds = requests.attempt(redis.read_retention, transport, streams)
    reports = requests.attempt(redis.read_reports, site, ledger.consumers) or ReportFacts()

    consumers = merge_consumers(outbox, ledger, reports)
    own = [each for each in consumers if is_own(each, outbox)]
    sealed_topics = {topic_of(head.stream) for head in outbox.heads}
    other_topics = {topic for each in consumers for topic in each.topics} - sealed_topics
    own_topics = {topic for each in own for topic in each.topics}
    published = requests.attempt(redis.read_published_topics, transport, other_topics, outbox.identity)
    unpublished = sorted(other_topics.difference(published or ()))
    described = requests.attempt(transport.streams.outboxes.recorded_topics, unpublished)
    workers = requests.attempt(redis.count_checkpoint_workers, transport, consumers)
    losses = requests.attempt(redis.read_losses, transport, own_topics, outbox.identity)

    for stream in streams:  # in a cluster, one node can fail while the others answer
        if is_server_error(stream.marker):
            requests.error = stream.marker
    refusal = requests.attempt(_read_refusal, site)
    # The status does without the queues and the replay streams, so their errors are not those of Redis as a whole.
    queues = redis.Requests(requests.error).attempt(redis.read_queues, transport, outbox)
    foreign = None
    if with_foreign:
        foreign = requests.attempt(read_foreign_streams, transport, outbox, readers_by_topic(own, ledger), with_replays)
    owners = replay_owners(outbox, ledger) if with_replays else {}
    return RedisFacts(
        error=str(requests.error) if requests.error else None,
        memory_share=memory_share,
        retention_seconds=retention_seconds,
        stale=refusal or _read_stale_reason(site, outbox, streams),
        streams=streams,
        reports=reports,
        checkpoint_workers=workers or {},
        published=published or {},
        described=frozenset(described or ()),
        losses=losses or (),
        queues=None if requests.error else queues,
        foreign=foreign,
        replays=redis.read_replays(transport, redis.Requests(requests.error), owners),
    )


def _read_refusal(site: Site) -> str | None:
    with site.timeout():
        candidate = Candidate.read(site.store, site.connection) if site.store else None
    return candidate.refusal(site.transport) if candidate else None


def _read_stale_reason(site: Site, outbox: OutboxFacts, streams: Sequence[StreamFacts]) -> str | None:
    markers = {each.head.stream: each.marker for each in streams}
    if site.store is None or stale_reason(markers, outbox.epoch or 0) is None:
        return None
    with site.timeout():  # a relay of this database may have begun that epoch since the outbox was read
        return stale_reason(markers, site.store.epochs.current(site.connection))
