"""The list of a stream's entries whose events PostgreSQL lost in a failover or restore.

The list is the stream ``{stream}:lost``. It holds copies, because a consumer needs the key and version of an event that
it has applied, and whose entry may be trimmed at any time.

Invariants:

* An entry may be listed more than once. Each listing is newest first, the order in which versions are revoked.
* A relay that finds lost entries lists them before it publishes anything else to the stream, unless Redis rejects the
  list's key. A worker that reads the list after a delivery therefore finds those that precede the delivery.
* A replay stream has no list. A relay backfills from a lane only after its search for lost entries has ended.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from outbox.errors import TransportError
from outbox.transport.redis.owners import owner_call, set_owners
from outbox.transport.redis.rare_keys import RareKeys
from outbox.transport.redis.servers import Command, Servers, run_command
from outbox.transport.stream import lookup
from outbox.transport.stream.replies import parse_deliveries
from outbox.transport.types import Delivery, or_raise

#: Entries per reply. Each may be a megabyte.
_PAGE = 100
#: The field of a copy that holds the ID of its entry. It is not a valid header name.
_RECEIPT = b"_receipt"


@dataclass(frozen=True, slots=True)
class LostEntry:
    """An entry in the list.

    Attributes:
        listed: The ID of the copy, which begins with the time of the listing.
    """

    entry: Delivery
    listed: str


class LostEntries:
    """Writes and reads the lists. Every method may raise `TransportError`."""

    def __init__(self, servers: Servers, key_of: Callable[[str], str]) -> None:
        self._servers = servers
        self._key_of = key_of
        self._lists = RareKeys(servers)

    # --- the relay's side ---

    def candidates(self, stream: str) -> Iterator[list[Delivery]]:
        """Yield the entries of the stream itself in pages, newest first."""
        return lookup.pages_backwards(self._servers, self._key_of(stream), stream)

    def add(self, stream: str, receipts: Sequence[str]) -> None:
        """Copy entries to the list, unless they were trimmed. `receipts` is ordered newest first."""
        source, key = self._key_of(stream), self._list_key(stream)
        for start in range(0, len(receipts), _PAGE):
            replies = self._run([(source, (b"XRANGE", source, each, each)) for each in receipts[start : start + _PAGE]])
            entries = [entry for reply in replies for entry in reply]
            self._run([(key, (b"XADD", key, "*", *fields, _RECEIPT, receipt)) for receipt, fields in entries])

    # --- the consumer's side ---

    def read(
        self, cursors: Mapping[str, str], deliveries: Sequence[Delivery] = ()
    ) -> dict[str, list[LostEntry] | TransportError]:
        """Return the page of each stream's list that follows a `LostEntry.listed`.

        The same round trip sets `Delivery.owner` for those of `deliveries` that are from these streams and lack it.
        """
        unowned = [each for each in deliveries if each.owner is None and each.stream in cursors]
        owned = {stream: owner_call(self._key_of(stream)) for stream in {each.stream for each in unowned}}
        keys = {stream: self._list_key(stream) for stream in cursors}
        commands = [(key, (b"XRANGE", key, f"({cursors[name]}", "+", b"COUNT", _PAGE)) for name, key in keys.items()]
        replies = self._lists.read(commands, list(owned.values()))
        set_owners(unowned, dict(zip(owned, replies[len(keys) :], strict=True)))
        return {
            stream: reply if isinstance(reply, TransportError) else list(map(_parse, parse_deliveries(stream, reply)))
            for stream, reply in zip(keys, replies[: len(keys)], strict=True)
        }

    def first_receipt(self, stream: str) -> str | None:
        """Return the ID of the oldest entry in the stream itself. Older ones can no longer be delivered."""
        key = self._key_of(stream)
        found = parse_deliveries(stream, run_command(self._servers, key, (b"XRANGE", key, "-", "+", b"COUNT", 1)))
        return found[0].receipt if found else None

    def trim(self, streams: Sequence[str], receipt: str) -> None:
        """Delete the copies whose IDs precede `receipt`. One stream's error does not keep the others untrimmed."""
        commands = [(key, (b"XTRIM", key, b"MINID", receipt)) for key in map(self._list_key, streams)]
        for reply in self._lists.read(commands):
            or_raise(reply)

    def _list_key(self, stream: str) -> str:
        return list_key(self._key_of(stream))

    def _run(self, commands: Sequence[tuple[str, Command]]) -> list[Any]:
        replies = self._servers.run(commands) if commands else []
        return list(map(or_raise, replies))


def list_key(stream_key: str) -> str:
    return f"{stream_key}:lost"


def _parse(copy: Delivery) -> LostEntry:
    fields = dict(copy.fields)
    receipt = fields.pop(_RECEIPT, b"0-0").decode()
    return LostEntry(Delivery(copy.stream, receipt, fields), copy.receipt)
