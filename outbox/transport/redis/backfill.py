"""The messages through which a consumer requests old events from the relay.

* ``{stream}:backfill`` holds one request per consumer. The relay deletes a request before it serves it. The hash
  also holds those of `outbox.transport.redis.snapshots`, so that one poll finds both kinds.
* ``{topic:@consumer}:backfill:consumer`` holds one reply per local stream name. It shares a hash slot with the replay
  stream, so a failover reverts both together. For a queue, the key is ``{queue/name}:backfill:consumer``.

Any message may be lost. The consumer repeats a request until it has the reply.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Literal

import msgspec

from outbox.envelope import is_queue
from outbox.errors import TransportError
from outbox.transport.naming import CONSUMER_NAME, replay_stream_of, unqualified
from outbox.transport.redis.rare_keys import RareKeys
from outbox.transport.redis.replies import decode_message, hash_items
from outbox.transport.redis.servers import Call, Servers, run_command
from outbox.transport.redis.snapshots import SNAPSHOT_SUFFIX, SnapshotRequest
from outbox.transport.types import or_raise

Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class BackfillRequest(msgspec.Struct, frozen=True):
    """A request for the next page of a range of batches.

    Attributes:
        mode: ``publish`` the page to the replay stream, ``list`` its acknowledged events, or ``count`` the whole range.
        after: The position before the page, as ``batch/label``. None is the beginning of the outbox.
        through: The last batch of the range. If None, the relay determines it.
        remainder: For ``count``, the number of events at the end of batch `through` that are outside the range.
        wanted: For ``list``, the events whose fields to return.
        start: An earlier position, which replaces `after` if the outbox has lost that batch.
        newest_batch: The newest batch of the topic that the consumer's database had seen acknowledged when the gap was
            detected, if known.
        start_ms: The range excludes the batches sealed before this time (see `outbox.transport.stream.times`).
        absent_seconds: For how long the consumer had not read the stream when the gap was detected.
        clone_of: If set, the relay only declares the consumer's group, with the progress of this group.
    """

    id: uuid.UUID
    mode: Literal["publish", "list", "count"]
    after: str | None = None
    through: Number | None = None
    remainder: Number = 0
    wanted: list[uuid.UUID] = []
    start: str | None = None
    newest_batch: Number | None = None
    start_ms: Number | None = None
    absent_seconds: float = 0.0
    clone_of: str | None = None


class BackfillReply(msgspec.Struct, frozen=True):
    """The relay's reply to the request with the same `id`.

    Attributes:
        after: The position after the page.
        through: The last batch of the range.
        events: Events in the range, from the start of the page.
        done: The page is the last.
        marker: The replay stream's marker after the page, or None if nothing was published. For ``count``, it is the
            marker of the stream itself.
        listed: ID and type of the page's events for ``list``, or of a sample for ``count``.
        entries: The fields of some of the wanted events, at least one if any is listed.
        expired: Set if retention has deleted batches or events of the range. It is ``certain`` if the group has
            finished one of them that is later than `BackfillRequest.newest_batch`, which proves that the consumer's
            database lost commits, or if the group was dropped for longer than the retention period. Otherwise it is
            ``possible``.
        retained_since: Recording time of the oldest retained event in Unix seconds, if `expired` is set.
        acknowledged: The position through which the group has finished the range, unless it has finished none of it.
        honors_start: For ``count``, the relay applied `BackfillRequest.start_ms`. It cannot if that is in the future.
    """

    id: uuid.UUID
    after: str | None = None
    through: Number = 0
    events: Number = 0
    done: bool = True
    marker: str | None = None
    listed: list[tuple[uuid.UUID, str]] = []
    entries: list[dict[bytes, bytes]] = []
    expired: Literal["certain", "possible"] | None = None
    retained_since: Number | None = None
    acknowledged: str | None = None
    honors_start: bool = False


class BackfillChannel:
    """Stores requests and replies. Malformed ones are ignored. Every method may raise `TransportError`."""

    def __init__(self, servers: Servers, key_of: Callable[[str], str]) -> None:
        self._servers = servers
        self._key_of = key_of
        self._requests = RareKeys(servers)

    # --- the consumer's side ---

    def send(self, consumer: str, stream: str, request: BackfillRequest) -> None:
        """Store a request, replacing the consumer's previous one."""
        self._run(b"HSET", self._requests_key(stream), consumer, msgspec.msgpack.encode(request))

    def withdraw(self, consumer: str, stream: str) -> None:
        """Delete the consumer's request, unless a relay has already taken it."""
        self._run(b"HDEL", self._requests_key(stream), consumer)

    def reply_to(self, consumer: str, stream: str, request: uuid.UUID) -> BackfillReply | None:
        """Return the reply to a request, if there is one."""
        (found,) = self._run(b"HMGET", self._replies_key(consumer, stream), unqualified(stream))
        reply = decode_message(found, BackfillReply)
        return reply if reply and reply.id == request else None

    def delete_reply(self, consumer: str, stream: str) -> None:
        self._run(b"HDEL", self._replies_key(consumer, stream), unqualified(stream))

    # --- the relay's side ---

    def requests(self, streams: Sequence[str]) -> dict[tuple[str, str], BackfillRequest | SnapshotRequest]:
        """Return the requests by field and stream. Unreadable streams are omitted."""
        replies = self._requests.read(self.request_calls(streams))
        found: dict[tuple[str, str], BackfillRequest | SnapshotRequest] = {}
        for stream, reply in zip(streams, replies, strict=True):
            if isinstance(reply, TransportError):
                continue
            for name, value in hash_items(reply):
                field = name.decode(errors="replace")
                request: BackfillRequest | SnapshotRequest | None
                if field.endswith(SNAPSHOT_SUFFIX):
                    request = decode_message(value, SnapshotRequest)
                else:
                    request = decode_message(value, BackfillRequest)
                if request and CONSUMER_NAME.fullmatch(field.removesuffix(SNAPSHOT_SUFFIX)):
                    found[field, stream] = request
        return found

    def request_calls(self, streams: Sequence[str]) -> list[Call]:
        """Return the calls of `requests`. A stream without requests has an empty reply."""
        return [(key, (b"HGETALL", key)) for key in map(self._requests_key, streams)]

    def take(self, field: str, stream: str) -> bool:
        """Delete a request. Return False if another relay was first."""
        self._requests.expect_absence()
        return bool(self._run(b"HDEL", self._requests_key(stream), field))

    def reply(self, consumer: str, stream: str, reply: BackfillReply) -> None:
        self._run(b"HSET", self._replies_key(consumer, stream), stream, msgspec.msgpack.encode(reply))

    def outstanding(self, queue: str, ids: Sequence[str]) -> set[str]:
        """Return the jobs among `ids` that are delayed, ready or running."""
        key = f"{self._key_of(queue)}:batches"
        scores = self._servers.run([(key, (b"ZSCORE", key, job_id)) for job_id in ids]) if ids else []
        return {job_id for job_id, score in zip(ids, scores, strict=True) if or_raise(score) is not None}

    def _requests_key(self, stream: str) -> str:
        return f"{self._key_of(stream)}:backfill"

    def _replies_key(self, consumer: str, stream: str) -> str:
        owner = stream if is_queue(stream) else replay_stream_of(stream, consumer)
        return f"{self._key_of(owner)}:backfill:{consumer}"

    def _run(self, command: bytes, key: str, *arguments: Any) -> Any:
        return run_command(self._servers, key, (command, key, *arguments))
