"""The registry of named outboxes and of recorded tables.

* ``{topic}:outboxes`` has one field per outbox of a topic or queue: its lane count, a space, and the Redis time of its
  last registration in seconds, or ``retired``. The unnamed outbox appears only when retired, with an empty name.
  The field ``NAME recording`` describes the outbox's recorded table, if the topic has one.
* ``{:lease:name=NAME}`` holds the identity of the outbox that has a name.

Redis may lose both. Relays write them again, and consumers store what they have found.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from outbox.envelope.validation import OUTBOX_NAME_PATTERN
from outbox.errors import TransportError
from outbox.transport.redis.lease import LEASE_PREFIX
from outbox.transport.redis.rare_keys import RareKeys
from outbox.transport.redis.replies import hash_items
from outbox.transport.redis.servers import Servers, run_command

#: An outbox must stay registered while Redis is full.
_FLAGS = "#!lua flags=allow-oom\n"
_REGISTER = _FLAGS + "return redis.call('HSET', KEYS[1], ARGV[1], ARGV[2] .. ' ' .. redis.call('TIME')[1])"
_RETIRE = f"""{_FLAGS}
local lanes = string.match(redis.call('HMGET', KEYS[1], ARGV[1])[1] or '', '^%d+') or '1'
return redis.call('HSET', KEYS[1], ARGV[1], lanes .. ' retired')
"""
_CLAIM = f"""{_FLAGS}
if ARGV[2] == 'force' or redis.call('EXISTS', KEYS[1]) == 0 then redis.call('HSET', KEYS[1], 'outbox', ARGV[1]) end
return redis.call('HMGET', KEYS[1], 'outbox')[1]
"""
_ENTRY = re.compile(rf"({OUTBOX_NAME_PATTERN}|)=([1-9]\d{{0,3}}) (\d{{1,12}}|retired)", re.ASCII)
_RECORDING = re.compile(rf"({OUTBOX_NAME_PATTERN}|) recording", re.ASCII)


@dataclass(frozen=True, slots=True)
class Registration:
    """An outbox's entry for one topic.

    Attributes:
        registered_at: When a relay last renewed the entry, in Unix seconds by the Redis clock. None if it is retired.
    """

    lanes: int
    registered_at: int | None


class Recording(msgspec.Struct, frozen=True):
    """A relay's description of a recorded table.

    Attributes:
        type: The name for the event types.
        key: The columns of the primary key.
        fields: The fields of the payloads.
        epoch: The outbox's epoch, which changes if its database may have lost commits.
        repaired: Increases with each run of `outbox record-rows`.
        listed: Changes whenever the producer adds a field, even one that it had listed before.
        identity: See `SnapshotPage`.
        changed: Increases after each migration that may have changed rows without events.
        is_stale: Such a migration is known to concern rows, unlike mere upkeep or a restore. It stays true until every
            kept copy has been compared.
        unrecorded: The `changed` of the last change during which rows could be written without events, because a
            trigger was disabled, the recording was stopped, or the table was recreated. Any restore of the table does
            one of these.
    """

    type: str
    key: list[str]
    fields: list[str]
    epoch: int
    repaired: int
    listed: int
    identity: str = ""
    changed: int = 0
    is_stale: bool = False
    unrecorded: int = 0


class Listing(NamedTuple):
    """The registry's entries for one topic, by outbox."""

    registrations: dict[str, Registration]
    recordings: dict[str, Recording]


class OutboxRegistry:
    """Reads and writes the registry. Every method may raise `TransportError`."""

    def __init__(self, servers: Servers, prefix: str) -> None:
        self._servers = servers
        self._prefix = prefix
        self._listings = RareKeys(servers)

    def read(self, topics: Sequence[str]) -> dict[str, dict[str, Registration] | TransportError]:
        """Return each topic's `Listing.registrations`."""
        return {
            topic: listing if isinstance(listing, TransportError) else listing.registrations
            for topic, listing in self.listings(topics).items()
        }

    def listings(self, topics: Sequence[str]) -> dict[str, Listing | TransportError]:
        """Return each topic's entries. Malformed ones are ignored."""
        keys = list(map(self._key, topics))
        replies = self._listings.read([(key, (b"HGETALL", key)) for key in keys])
        return {
            topic: reply if isinstance(reply, TransportError) else _parse(reply)
            for topic, reply in zip(topics, replies, strict=True)
        }

    def recorded_topics(self, topics: Sequence[str]) -> set[str]:
        """Return the topics for which a relay has described a table. An unreadable entry counts as empty."""
        listings = self.listings(topics)
        return {topic for topic, each in listings.items() if isinstance(each, Listing) and each.recordings}

    def register(self, name: str, lanes: Mapping[str, int]) -> dict[str, TransportError]:
        """Register an outbox for topics with the given lane counts. Return the errors by topic."""
        keys = {topic: self._key(topic) for topic in lanes}
        calls = [(key, (b"EVAL", _REGISTER, 1, key, name, lanes[topic])) for topic, key in keys.items()]
        replies = zip(keys, self._servers.run(calls) if calls else [], strict=True)
        return {topic: reply for topic, reply in replies if isinstance(reply, TransportError)}

    def describe(self, name: str, topic: str, recording: Recording | None) -> None:
        """Store or remove the description of an outbox's recorded table."""
        key = self._key(topic)
        if recording is None:
            run_command(self._servers, key, (b"HDEL", key, f"{name} recording"))
        else:
            run_command(self._servers, key, (b"HSET", key, f"{name} recording", msgspec.json.encode(recording)))

    def retire(self, name: str, topic: str) -> None:
        """Tell a topic's consumers to stop reading an outbox, until it registers again."""
        run_command(self._servers, self._key(topic), (b"EVAL", _RETIRE, 1, self._key(topic), name))

    def claim(self, name: str, identity: str, *, force: bool = False) -> bool:
        """Reserve a name for the outbox with this `EpochQueries.identity`. Return False if another one has it."""
        key = self._claim_key(name)
        holder = run_command(self._servers, key, (b"EVAL", _CLAIM, 1, key, identity, "force" if force else ""))
        return bool(holder == identity.encode())

    def holder(self, name: str) -> str | None:
        """Return the identity of the outbox that has claimed a name, if any."""
        key = self._claim_key(name)
        (found,) = run_command(self._servers, key, (b"HMGET", key, "outbox"))
        return found.decode(errors="replace") if found else None

    def _key(self, topic: str) -> str:
        return f"{self._prefix}{{{topic}}}:outboxes"

    def _claim_key(self, name: str) -> str:
        return f"{self._prefix}{{{LEASE_PREFIX}name={name}}}"


def _parse(reply: Any) -> Listing:
    listing = Listing({}, {})
    for field, value in hash_items(reply):
        if entry := _ENTRY.fullmatch((field + b"=" + value).decode(errors="replace")):
            registered_at = None if entry[3] == "retired" else int(entry[3])
            listing.registrations[entry[1]] = Registration(int(entry[2]), registered_at)
        elif entry := _RECORDING.fullmatch(field.decode(errors="replace")):
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                listing.recordings[entry[1]] = msgspec.json.decode(value, type=Recording)
    return listing
