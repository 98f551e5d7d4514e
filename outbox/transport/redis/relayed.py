"""Code shared by Redis streams and queues: markers, metadata, durability waits and script execution.

Invariants:

* A stream (``{topic}``, ``{topic:3}``) or queue (``{queue/mail}``) always shares a hash slot with its marker
  ``{…}:relay``.
* One script writes both the entries and the marker.
* Replies are read as bytes in RESP2 and RESP3, regardless of the client's decoding setting.
* Each command goes to the server that holds its stream. Only reads on a standalone server span several streams.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.resources import files
from itertools import compress
from typing import Any, ClassVar, Self

import msgspec
import redis

from outbox.envelope import Run
from outbox.errors import (
    GroupLost,
    NotYetSafe,
    SettingsError,
    StreamUnusable,
    TooLarge,
    TransportError,
    TransportUnavailable,
)
from outbox.transport.base import Marker, Part, StreamInfo, Wait
from outbox.transport.redis.cluster import Cluster
from outbox.transport.redis.connect import connect
from outbox.transport.redis.servers import Command, Server, answer


@dataclass(frozen=True, slots=True)
class Script:
    """A Lua script and the SHA-1 that identifies it on the server."""

    text: str
    sha: str

    @classmethod
    def of(cls, *names: str, flags: str = "") -> Script:
        """Concatenate the named Lua files of this package, with optional Redis 7.0 script flags."""
        text = (f"#!lua flags={flags}\n" if flags else "") + "".join(
            (files("outbox.transport") / f"{name}.lua").read_text() for name in names
        )
        return cls(text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())


#: The default and minimum of proto-max-bulk-len. Redis disconnects a client that exceeds the limit.
_TAKEN_BYTES, _ALWAYS_TAKEN_BYTES = 512 * 1024 * 1024, 1024 * 1024

_REPLAYED = re.compile(rb"(\d{1,18}):(\d{1,18})")


class RelayedTransport:
    """Base class for transports on Redis 7.0 or newer, or Valkey, standalone or clustered.

    Args:
        client: A single-server redis-py client (any `decode_responses` or `protocol`), or the result of `connect`. Its
            socket timeout must exceed the longest blocking `read`. Commands are safe to retry.
        prefix: Prefix of every key.
        wait: Required durability. The socket timeout must also exceed this wait.
    """

    #: Publishes one batch, see publish.lua for its arguments.
    _PUBLISH: ClassVar[Script]

    def __init__(self, client: redis.Redis | Server | Cluster, prefix: str = "", wait: Wait | None = None) -> None:
        self._servers = client if isinstance(client, Server | Cluster) else Server(client)
        self._prefix = prefix
        self._wait = wait or Wait()
        self._taken_bytes = _ALWAYS_TAKEN_BYTES  # the largest size known to be accepted

    @classmethod
    def from_url(
        cls,
        url: str,
        *,
        prefix: str = "",
        timeout_seconds: float = 5.0,
        block_seconds: float = 0.0,
        wait: Wait | None = None,
    ) -> Self:
        """Create a transport with its own connections.

        The reply timeout is the sum of `timeout_seconds`, `block_seconds` and the maximum duration of `wait`.

        Raises:
            ValueError: The URL is malformed.
        """
        servers = connect(url, timeout_seconds=timeout_seconds, block_seconds=block_seconds + longest(wait))
        return cls(servers, prefix, wait)

    def close(self) -> None:
        self._servers.close()

    def markers(self, streams: Sequence[str]) -> dict[str, Marker | TransportError | None]:
        return dict(zip(streams, self._publish([(stream, ("", "")) for stream in streams]), strict=True))

    def prepare(self, runs: Sequence[Run]) -> Sequence[Run]:
        return _Prepared(runs, packed(runs))

    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        packs = [packed(part.runs) for part in parts]
        largest = max(map(len, packs), default=0)
        if largest > self._taken_bytes:
            self._taken_bytes = self._ask_limit()
        limit = self._taken_bytes
        if largest > limit:
            fit = [len(pack) <= limit for pack in packs]
            answers = iter(self.publish(list(compress(parts, fit))))
            return [
                next(answers) if fits else _too_large(part, len(pack), limit)
                for part, pack, fits in zip(parts, packs, fit, strict=True)
            ]
        waits = _waits(self._wait)
        self._taken_bytes = _ALWAYS_TAKEN_BYTES  # if the call raises, the server or its limit may have changed
        replies = self._script(self._PUBLISH, [
            (part.stream, (part.expected or "", part.marker, part.lanes, pack, part.keep_seconds, _mode(part), part.outbox))
            for part, pack in zip(parts, packs, strict=True)
        ], waits)  # fmt: skip
        found = [_marker(reply) for reply in replies[: len(parts)]]
        if largest > _ALWAYS_TAKEN_BYTES and any(isinstance(answer, TransportError) for answer in found):
            limit = self._ask_limit()  # it may have been lowered just now
            found = [
                _too_large(part, len(pack), limit)
                if isinstance(answer, TransportError) and len(pack) > limit
                else answer
                for part, pack, answer in zip(parts, packs, found, strict=True)
            ]
        self._taken_bytes = limit
        if any(answer == part.marker for part, answer in zip(parts, found, strict=True)):
            self._see_safe(waits, replies[len(parts) :])
        return found

    def _ask_limit(self) -> int:
        """Return the lowest proto-max-bulk-len that any node reports, or the Redis default if none does."""
        limits: list[str] = []
        for server in self._servers.nodes().values():
            for _ in range(2):  # an oversized request may have closed the first connection
                with suppress(TransportUnavailable):  # the next command to this node reports the error
                    limits += named(asked(server, b"CONFIG", b"GET", "proto-max-bulk-len")).values()
                    break
        return min(map(int, limits), default=_TAKEN_BYTES)

    def owners(self, streams: Sequence[str]) -> dict[str, str | TransportError | None]:
        replies = self._pipeline([(stream, (b"HMGET", f"{self._key(stream)}:relay", "outbox")) for stream in streams])
        return {
            stream: reply if isinstance(reply, TransportError) else reply[0] and reply[0].decode(errors="replace")
            for stream, reply in zip(streams, replies, strict=True)
        }

    def own(self, streams: Sequence[str], outbox: str) -> None:
        replies = self._pipeline([
            (stream, (b"HSET", f"{self._key(stream)}:relay", "outbox", outbox)) for stream in streams
        ])  # fmt: skip
        for reply in replies:
            if isinstance(reply, TransportError):
                raise reply

    def confirm(self, streams: Sequence[str]) -> None:
        self._check_version()
        waits = _waits(self._wait)
        if self._wait.aof != "no" and any(
            asked(server, b"COMMAND", b"INFO", "WAITAOF") == [None] for server in self._servers.nodes().values()
        ):
            raise SettingsError(
                f"OUTBOX_WAIT_AOF: is {self._wait.aof}, but this server does not know WAITAOF: it takes Redis 7.2 or newer, or "
                "Valkey"
            )
        if not waits or not streams:
            return
        # WAIT and WAITAOF cover only writes up to the connection's last one, so nothing on a new connection. A dummy
        # write extends them to all earlier writes.
        writes = [(stream, (b"HSET", f"{self._key(stream)}:relay", "waited", "1")) for stream in streams]
        replies = self._pipeline(writes, waits)
        written = replies[: len(streams)]
        # A server that rejects writes also rejects publishing, which gives a more useful error.
        if not all(isinstance(reply, TransportError) for reply in written):
            self._see_safe(waits, replies[len(streams) :])

    def _opened(self, streams: Sequence[str], replies: Sequence[Any]) -> dict[str, TransportError]:
        """Convert the per-stream replies to the result of `open`."""
        unusable: dict[str, TransportError] = {}
        for stream, reply in zip(streams, replies, strict=True):
            if isinstance(reply, TransportUnavailable):
                raise reply
            if isinstance(reply, TransportError) and reply.code != "BUSYGROUP":
                unusable[stream] = reply
        self._check_version()
        return unusable

    def _check_version(self) -> None:
        """Raise `SettingsError` if the server is too old, before a script can fail partway through."""
        for server in self._servers.nodes().values():
            with suppress(TransportUnavailable):  # in a cluster, try the next node
                told = fields_of_info(asked(server, b"INFO", b"server") or b"")
                if "redis_version" in told and is_too_old(told["redis_version"]):
                    raise SettingsError(
                        f"REDIS_URL: leads to Redis {told['redis_version']}, which is too old; upgrade it: Redis 7.0 or newer, or Valkey"
                    )
                return

    def _see_safe(self, waits: list[Command], replies: Sequence[Any]) -> None:
        """Raise `NotYetSafe` unless every server's replies to `waits` confirm the required durability."""
        for (name, *wanted, _timeout), reply in zip(waits * (len(replies) // max(1, len(waits))), replies, strict=True):
            if isinstance(reply, TransportError):
                found = f"{name.decode()} is refused: {reply}"
            else:
                there = reply if isinstance(reply, list) else [reply]
                if all(have >= want for have, want in zip(there, wanted, strict=True)):
                    continue
                places = ("server's disk", "replicas' disks") if len(wanted) == 2 else ("replicas",)
                found = ", ".join(
                    f"{place}: {have} of {want}"
                    for have, want, place in zip(there, wanted, places, strict=True)
                    if want
                )
                found += f" within {self._wait.timeout_seconds:g} s"
            raise NotYetSafe(
                f"Redis: what was published is not safe yet, nothing more is before: {found}", name.decode()
            )

    def _publish(self, calls: Sequence[tuple[str, tuple[Any, ...]]]) -> list[Marker | TransportError | None]:
        return [_marker(reply) for reply in self._script(self._PUBLISH, calls)]

    def memory_share(self) -> float | None:
        """In a cluster, report the fullest reachable node. With evenly spread lanes, the others are close to it."""
        shares, failures = [], []
        for server in self._servers.nodes().values():
            try:
                info = fields_of_info(answer(server, "", (b"INFO", "memory")))
            except StreamUnusable:  # permission denied
                continue
            except TransportUnavailable as error:
                failures.append(error)
                continue
            if limit := int(info.get("maxmemory", 0)):
                shares.append(int(info["used_memory"]) / limit)
        if failures and len(failures) == len(self._servers.nodes()):
            raise failures[0]
        return max(shares, default=None)

    def leave(self, streams: Sequence[str], keep_seconds: int, oldest: int | None, stays_seconds: int = 0) -> None:
        fields = ("keep", keep_seconds, "stays", stays_seconds, *(() if oldest is None else ("oldest", oldest)))
        self._pipeline([(stream, (b"HSET", f"{self._key(stream)}:relay", *fields)) for stream in streams])

    def info(self, stream: str) -> StreamInfo:
        found = self._command(
            stream, b"HMGET", f"{self._key(stream)}:relay", "lanes", "keep", "oldest", "stays", "replayed"
        )
        lanes, keep, oldest, stays = (
            int(value) if value and value.isdigit() and len(value) <= 12 else None for value in found[:4]
        )
        replayed = _REPLAYED.fullmatch(found[4] or b"")
        return StreamInfo(lanes, keep, oldest, stays, (int(replayed[1]), int(replayed[2])) if replayed else None)

    # --- internals ---

    def _script(
        self, script: Script, calls: Sequence[tuple[str, tuple[Any, ...]]], then: Sequence[Command] = ()
    ) -> list[Any]:
        """Run a script per stream or queue, followed by `then`, in one round trip. On NOSCRIPT, retry with EVAL."""
        commands = [
            (stream, (b"EVALSHA", script.sha, 2, self._key(stream), f"{self._key(stream)}:relay", *map(_argument, args)))
            for stream, args in calls
        ]  # fmt: skip
        replies = self._pipeline(commands, then)
        unknown = [n for n in range(len(calls)) if getattr(replies[n], "code", None) == "NOSCRIPT"]
        if not unknown:
            return replies
        again = self._pipeline([
            (commands[n][0], (b"EVAL", script.text, *commands[n][1][2:])) for n in unknown
        ], then)  # fmt: skip
        for n, reply in zip(unknown, again, strict=False):
            replies[n] = reply
        return [*replies, *again[len(unknown) :]]

    def _key(self, stream: str) -> str:
        return f"{self._prefix}{{{stream}}}"

    def _command(self, stream: str, *command: Any) -> Any:
        """Run one command on the stream's server."""
        return answer(self._servers, self._key(stream), command)

    def _pipeline(self, commands: Sequence[tuple[str, Command]], then: Sequence[Command] = ()) -> list[Any]:
        """Run commands in one round trip, returning errors as replies. See `Servers.run`."""
        calls = [(self._key(stream), command) for stream, command in commands]
        return self._servers.run(calls, then) if calls else []


class _Prepared(list[Run]):
    """Runs with their cached serialization."""

    def __init__(self, runs: Sequence[Run], packed: bytes) -> None:
        super().__init__(runs)
        self.packed = packed


_pack = msgspec.msgpack.Encoder().encode


def _too_large(part: Part, size_bytes: int, limit: int) -> TooLarge:
    ids = (event_id for run in part.runs for event_id in run.columns[list(run.names).index("id")])
    sizes = [len(data) for run in part.runs for data in run.columns[0]]
    largest, event_id = max(zip(sizes, ids, strict=True))
    beside = (size_bytes - sum(sizes)) / len(sizes)  # average non-payload bytes per event
    alone = (
        f", or delete event {event_id}, which has {largest} of them, from the outbox"
        if largest + beside > limit
        else ""
    )
    return TooLarge(
        f"a batch of {size_bytes} bytes is more than Redis takes ({limit}): raise its proto-max-bulk-len{alone}"
    )


def _marker(reply: Any) -> Marker | TransportError | None:
    return reply if isinstance(reply, TransportError) else Marker.parse(reply.decode())


def longest(wait: Wait | None) -> float:
    """Return the maximum total duration of the durability waits, in seconds."""
    return sum(wait.timeout_seconds for _ in _waits(wait)) if wait else 0.0


def _waits(wait: Wait) -> list[Command]:
    """Build the commands that wait for this connection's writes. Each blocks for at most `timeout_seconds`."""
    milliseconds = max(1, round(wait.timeout_seconds * 1000))
    found: list[Command] = []
    if wait.replicas and wait.aof != "all":
        found.append((b"WAIT", wait.replicas, milliseconds))
    if wait.aof != "no":
        found.append((b"WAITAOF", 1, wait.replicas if wait.aof == "all" else 0, milliseconds))
    return found


def packed(runs: Sequence[Run]) -> bytes:
    """Serialize runs for the script. Redis cannot decode msgpack's binary type, so all payloads are strings."""
    if isinstance(runs, _Prepared):
        return runs.packed
    return _pack([(run.names, _strings(run.columns[0]), *run.columns[1:]) for run in runs])


def _strings(payloads: Sequence[bytes]) -> Sequence[str | msgspec.Raw]:
    try:
        return list(map(bytes.decode, payloads))
    except UnicodeDecodeError:  # encode as str32 directly, with a four-byte length
        return [msgspec.Raw(b"\xdb%b%b" % (len(data).to_bytes(4), data)) for data in payloads]


def _mode(part: Part) -> str:
    return "append" if part.append else "restart" if part.restart else ""


def is_too_old(version: str) -> bool:
    """Return whether the version is below Redis 7.0. No Valkey version is."""
    major = version.partition(".")[0]
    return major.isdigit() and int(major) < 7


def asked(server: Server, *command: Any) -> Any:
    """Return the reply, or None if the command is unsupported or denied."""
    try:
        return answer(server, "", command)
    except StreamUnusable:
        return None


def fields_of_info(reply: bytes) -> dict[str, str]:
    """Parse an INFO reply, which can contain paths in any encoding."""
    pairs = (line.partition(":") for line in reply.decode(errors="replace").splitlines() if not line.startswith("#"))
    return {name: value for name, colon, value in pairs if colon}


def named(reply: Any) -> dict[str, Any]:
    """Convert a RESP2 or RESP3 name/value reply to a dictionary, empty for None."""
    pairs = reply.items() if isinstance(reply, dict) else zip((reply or ())[::2], (reply or ())[1::2], strict=True)
    return {name.decode(): value.decode() if isinstance(value, bytes) else value for name, value in pairs}


def settle(replies: Iterable[Any]) -> None:
    """Raise errors from pending-list commands, except harmless ones.

    A lost group or stream has no pending list. Entries on an unavailable node are later claimed and deduplicated.
    """
    for reply in replies:
        if isinstance(reply, TransportError) and not isinstance(reply, GroupLost | StreamUnusable):
            raise reply


def _argument(value: Any) -> Any:
    return value if isinstance(value, bytes) else str(value)
