"""The messages through which a kept copy reads a snapshot of its source, one page at a time.

* The request is the field ``CONSUMER snapshot`` of ``{topic}:backfill``, where the relay finds it with those for
  backfills.
* ``{topic}:snapshot:CONSUMER`` holds the last reply, so Redis needs room for one page per copy. It is a stream, because
  the generated ACLs let only relays add to streams. As with events, one consumer cannot forge another's rows.

Any message may be lost. The consumer repeats a request until it has the reply.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Annotated, Any, Final

import msgspec

from outbox.transport.redis.replies import decode_message
from outbox.transport.redis.servers import Servers, run_command

SNAPSHOT_SUFFIX: Final = " snapshot"

#: A topic must keep its owner while Redis is full. See marker.lua for the field.
_CLAIM: Final = """#!lua flags=allow-oom
local owner = redis.call('HMGET', KEYS[1], 'outbox')[1]
if not owner then redis.call('HSET', KEYS[1], 'outbox', ARGV[1]) end
return owner or ARGV[1]
"""

_Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class SnapshotRequest(msgspec.Struct, frozen=True):
    """A request for a page.

    Attributes:
        floor: The lowest acceptable floor. If it is 0, the reply states one that only new snapshots have.
        position: An entry of the snapshot with exactly that floor. Any other snapshot is served from its beginning.
    """

    id: uuid.UUID
    floor: _Number = 0
    position: _Number = 0


class SnapshotPage(msgspec.Struct, frozen=True):
    """Consecutive entries of a snapshot.

    Attributes:
        floor: Every change with a lower version is in the snapshot. It also identifies the snapshot.
        position: The number of entries before the page.
        total: The number of entries in the snapshot.
        data: Each entry's key, version and payload in UTF-8, each followed by a zero byte. The version is that of the
            key's latest event, and is empty if the outbox has none. The payload is empty if that event is a deletion.
        identity: The serving outbox's `EpochQueries.identity`.
        pending_from: If positive, the consumer's group has acknowledged every event with a lower version that the
            snapshot saw, and the outbox had lost no event that the group has yet to acknowledge. It is 0 if the relay
            cannot prove that, and on every page but the first. It says nothing about retries, replays and backfills.
    """

    floor: _Number
    position: _Number
    total: _Number
    data: bytes
    identity: str = ""
    pending_from: _Number = 0


class SnapshotReply(msgspec.Struct, frozen=True):
    """The relay's reply.

    Attributes:
        request: In full, because any consumer of the topic could have replaced it.
        floor: Without a page, the floor to request next, unless the request had one.
        delay: Without a page, why there is none yet.
        is_refused: The delay lasts until the producer's team acts.
    """

    request: SnapshotRequest
    page: SnapshotPage | None = None
    floor: _Number = 0
    delay: str = ""
    is_refused: bool = False


class SnapshotChannel:
    """Stores requests and replies. Every method may raise `TransportError`.

    A `source` is a topic, which a consumer qualifies with the outbox's name.
    """

    def __init__(self, servers: Servers, key_of: Callable[[str], str]) -> None:
        self._servers = servers
        self._key_of = key_of

    def claim(self, stream: str, identity: str) -> bool:
        """Make the outbox with this `EpochQueries.identity` a stream's owner. Return False if another one is."""
        key = f"{self._key_of(stream)}:relay"
        owner = run_command(self._servers, key, (b"EVAL", _CLAIM, 1, key, identity))
        return bool(owner == identity.encode())

    def send(self, consumer: str, source: str, request: SnapshotRequest) -> None:
        """Store a request, replacing the consumer's previous one."""
        key = f"{self._key_of(source)}:backfill"
        self._run(b"HSET", key, consumer + SNAPSHOT_SUFFIX, msgspec.msgpack.encode(request))

    def reply(self, consumer: str, source: str, reply: SnapshotReply) -> None:
        """Store a reply, replacing the previous one."""
        key = self._reply_key(consumer, source)
        self._run(b"XADD", key, b"MAXLEN", 1, b"*", b"reply", msgspec.msgpack.encode(reply))

    def take_reply(self, consumer: str, source: str, request: SnapshotRequest) -> SnapshotReply | None:
        """Delete and return the reply to a request, if there is one."""
        key = self._reply_key(consumer, source)
        for _, fields in self._run(b"XREVRANGE", key, b"+", b"-", b"COUNT", 1):
            reply = decode_message(fields[-1], SnapshotReply)
            if reply and reply.request == request:
                self._run(b"XTRIM", key, b"MAXLEN", 0)
                return reply
        return None

    def _reply_key(self, consumer: str, source: str) -> str:
        return f"{self._key_of(source)}:snapshot:{consumer}"

    def _run(self, command: bytes, key: str, *arguments: Any) -> Any:
        return run_command(self._servers, key, (command, key, *arguments))
