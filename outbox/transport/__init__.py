"""The transport between the relay and consumers.

* `protocol`, `types`, `naming`: the contract, its data types, and stream names.
* `stream`, `queue`: the Redis implementations. `router` selects one by stream name, and is what the relay and
  the worker use.
* `redis`: connections, cluster routing, scripts and ACL rules.
* `shared_reads`: the periodic reads that share a round trip.
* `losses`: the record of each outbox's latest data loss in Redis.
* `reports`, `outcomes`, `workers`: consumers' status reports, their events' outcomes, and the list of running workers.
* `copies`: the state of kept copies in those reports.
* `readers`: which consumers of a recorded table have caught up with its migration, according to those reports.
* `presence`: the subscriptions by which workers detect each other's death.
"""

from outbox.envelope import is_queue
from outbox.transport.naming import CONSUMER_NAME, queue_of, replay_stream, stream_of, streams_of, topic_of
from outbox.transport.protocol import PendingEntry, Transport
from outbox.transport.queue import ListTransport
from outbox.transport.redis.replies import is_too_old
from outbox.transport.router import Router
from outbox.transport.stream import StreamTransport
from outbox.transport.types import (
    Claim,
    Delivery,
    DeliveryState,
    GroupState,
    JobState,
    Marker,
    Part,
    QueueState,
    ServerFacts,
    Settled,
    StreamInfo,
    StreamState,
    Wait,
    batch_number,
    decode_ahead,
)

__all__ = [
    "CONSUMER_NAME",
    "Claim",
    "Delivery",
    "DeliveryState",
    "GroupState",
    "JobState",
    "ListTransport",
    "Marker",
    "Part",
    "PendingEntry",
    "QueueState",
    "Router",
    "ServerFacts",
    "Settled",
    "StreamInfo",
    "StreamState",
    "StreamTransport",
    "Transport",
    "Wait",
    "batch_number",
    "decode_ahead",
    "is_queue",
    "is_too_old",
    "queue_of",
    "replay_stream",
    "stream_of",
    "streams_of",
    "topic_of",
]
