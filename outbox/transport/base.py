"""Former location of the transport contract."""

# TRANSITION: use outbox.transport
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.transport.naming import CONSUMER_NAME, queue_of, side_stream, stream_of, streams_of, topic_of
from outbox.transport.protocol import Transport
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
    "QUEUE_PREFIX",
    "Claim",
    "Delivery",
    "DeliveryState",
    "GroupState",
    "JobState",
    "Marker",
    "Part",
    "QueueState",
    "ServerFacts",
    "Settled",
    "StreamInfo",
    "StreamState",
    "Transport",
    "Wait",
    "batch_number",
    "decode_ahead",
    "is_queue",
    "queue_of",
    "side_stream",
    "stream_of",
    "streams_of",
    "topic_of",
]
