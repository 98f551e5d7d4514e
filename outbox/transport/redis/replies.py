"""Reply parsing shared by streams and queues."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

import msgspec

from outbox.errors import AccessDenied, GroupLost, StreamUnusable, TransportError
from outbox.transport.redis.servers import REFUSAL, Server, run_command

_T = TypeVar("_T")


def is_too_old(version: str) -> bool:
    """Return whether the version is below Redis 7.0. No Valkey version is."""
    major = version.partition(".")[0]
    return major.isdigit() and int(major) < 7


def query_optional(server: Server, *command: Any) -> Any:
    """Return the reply, or None if the command is unsupported or denied. A single server's outage raises."""
    try:
        return run_command(server, "", command)
    except StreamUnusable:
        return None


def is_refusal(reply: object) -> bool:
    """Return whether the server denies or lacks the command itself, whatever its keys."""
    return isinstance(reply, AccessDenied) and REFUSAL.search(str(reply)) is not None


def parse_info(reply: bytes) -> dict[str, str]:
    """Parse an INFO reply, which can contain paths in any encoding."""
    pairs = (line.partition(":") for line in reply.decode(errors="replace").splitlines() if not line.startswith("#"))
    return {name: value for name, colon, value in pairs if colon}


def parse_pairs(reply: Any) -> dict[str, Any]:
    """Convert a RESP2 or RESP3 name/value reply to a dictionary, empty for None."""
    pairs = reply.items() if isinstance(reply, dict) else zip((reply or ())[::2], (reply or ())[1::2], strict=True)
    return {name.decode(): value.decode() if isinstance(value, bytes) else value for name, value in pairs}


def raise_unless_recoverable(replies: Iterable[Any]) -> None:
    """Raise errors from pending-list commands, except harmless ones.

    A lost group or stream has no pending list. Entries on an unavailable node are later claimed and deduplicated.
    """
    for reply in replies:
        if is_refusal(reply) or (
            isinstance(reply, TransportError) and not isinstance(reply, GroupLost | StreamUnusable)
        ):
            raise reply


def hash_items(reply: Any) -> Iterable[tuple[bytes, bytes]]:
    """Return the fields and values in the reply to HGETALL, which is a map in RESP3 and a list in RESP2."""
    if isinstance(reply, dict):
        return reply.items()
    return zip(reply[::2], reply[1::2], strict=True)


def decode_message(data: bytes | None, kind: type[_T]) -> _T | None:
    """Decode a request or a reply from MessagePack. Return None if it is missing or malformed."""
    try:
        return msgspec.msgpack.decode(data, type=kind) if data else None
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
