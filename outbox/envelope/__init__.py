"""Event types and the wire format. Producers record an `Event` or `Job`; consumers receive an `Envelope`.

On the wire, an event is a flat list of fields named as in CloudEvents 1.0 (https://github.com/cloudevents/spec), so
other languages can read a stream without this library. Absent and default values are omitted:

| field | meaning | when absent |
|---|---|---|
| ``data`` | payload bytes, as the producer encoded them | (required) |
| ``id`` | event ID, a UUID in canonical form | (required) |
| ``type`` | event type | (required) |
| ``subject`` | key: the entity that the event concerns, and the unit of ordering | no key |
| ``version`` | version of the key's entity, a decimal integer | no version |
| ``datacontenttype`` | media type of ``data`` | ``application/json`` |
| ``time`` | time of occurrence, RFC 3339 | the timestamp in a UUIDv7 ID |
| ``source`` | the producer, a URI reference | ``/outbox`` (Python consumers receive ``None``) |
| ``specversion`` | CloudEvents version; never written | ``1.0`` |
| ``batch`` | batch number and token prefix, on the batch's last entry in a stream | not the last entry |
| (other) | headers: CloudEvents extension attributes | no headers |

On queues (topics that begin with ``queue/``), three headers are reserved for `Job`: ``runat`` (the scheduled time, RFC
3339 in UTC with microseconds; default: immediately), ``priority`` (``high`` or ``low``; default: normal) and ``lifo``
(``1``; default: first in, first out).

The header ``outboxcontext`` lists the headers that belong to the context, separated by commas.

The header ``outboxrunat`` has a delayed event's ``run_at``, in the format of ``runat``, so that consumers do not count
the delay as latency. It is omitted if the event already has 32 headers.

No I/O here. Pydantic is imported only for an application's pydantic types.

Modules:

- `events`: The `Event`, `Job` and `Envelope` types.
- `event_type`: `EventType`, which checks a payload in the producer.
- `event_filter`: The criteria of a search for events.
- `context`: The values that `outbox.context` binds, and their form as headers.
- `validation`: Limits and validation rules for event fields.
- `payload`: Lossless JSON encoding and strict decoding of payloads, using `pydantic_json` for pydantic objects.
- `payload_types`: Decoding of payloads as a given type, using `pydantic_reader` for pydantic's types.
- `type_hints`: Facts about the types within an annotation.
- `comparison`: The check that a declared payload or a task's argument arrives equal.
- `unset_fields`: The marks that keep a pydantic model's unset fields unset.
- `unset_defaults`: The omission of unset fields whose defaults would not survive validation.
- `size`: Rejection of oversized payloads before they are encoded.
- `lower_bound`: The same for a caller that knows the writer's limit.
- `wire_encoding`: Conversion of outbox rows to stream entries.
- `wire_decoding`: Conversion of stream entries to envelopes.
"""

from outbox.envelope.events import Envelope, Event, Job, uuid7
from outbox.envelope.payload import decode_json, encode_json
from outbox.envelope.validation import (
    DEFAULT_MAX_PAYLOAD_BYTES,
    JSON,
    LIFO,
    MAX_HEADER_BYTES,
    MAX_HEADERS,
    MAX_NAME,
    MAX_VERSION,
    PRIORITY,
    QUEUE_PREFIX,
    RESERVED,
    RUN_AT,
    TOPIC_PATTERN,
    Priority,
    check_queue,
    check_topic,
    is_json,
    is_queue,
    rfc3339,
)
from outbox.envelope.wire_decoding import decode, decode_uniform
from outbox.envelope.wire_encoding import ROW, Run, wire

__all__ = [
    "DEFAULT_MAX_PAYLOAD_BYTES",
    "JSON",
    "LIFO",
    "MAX_HEADERS",
    "MAX_HEADER_BYTES",
    "MAX_NAME",
    "MAX_VERSION",
    "PRIORITY",
    "QUEUE_PREFIX",
    "RESERVED",
    "ROW",
    "RUN_AT",
    "TOPIC_PATTERN",
    "Envelope",
    "Event",
    "Job",
    "Priority",
    "Run",
    "check_queue",
    "check_topic",
    "decode",
    "decode_json",
    "decode_uniform",
    "encode_json",
    "is_json",
    "is_queue",
    "rfc3339",
    "uuid7",
    "wire",
]
