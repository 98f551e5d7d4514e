"""Code shared by Redis streams and queues: markers, metadata, durability waits and script execution.

Invariants:

* A stream (``{topic}``, ``{topic:3}``) or queue (``{queue/mail}``) always shares a hash slot with its marker
  ``{…}:relay``.
* One script writes both the entries and the marker.
* Replies are read as bytes in RESP2 and RESP3, regardless of the client's decoding setting.
* Each command goes to the server that holds its stream. Only reads on a standalone server span several streams.
"""

from __future__ import annotations

import re
from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, ClassVar, Self

import redis

from outbox.envelope import Run
from outbox.errors import NotYetSafe, SettingsError, TransportError, TransportUnavailable
from outbox.transport.naming import Namespace
from outbox.transport.redis.backfill import BackfillChannel
from outbox.transport.redis.checkpoints import CheckpointStore
from outbox.transport.redis.cluster import Cluster
from outbox.transport.redis.connect import connect
from outbox.transport.redis.durability import max_wait_seconds, wait_commands
from outbox.transport.redis.lease import Leases
from outbox.transport.redis.outboxes import OutboxRegistry
from outbox.transport.redis.owners import owner_call
from outbox.transport.redis.pieces import SMALL_BYTES, PiecePublisher, Result, may_be_too_large, script_arguments
from outbox.transport.redis.replies import is_too_old, parse_info, query_optional
from outbox.transport.redis.scripts import PreparedRuns, Script, packed
from outbox.transport.redis.servers import Call, Command, Server, run_command
from outbox.transport.redis.snapshots import SnapshotChannel
from outbox.transport.redis.usage import MemoryUsage
from outbox.transport.types import Marker, Part, StreamInfo, StreamState, Wait, or_raise

_REPLAYED = re.compile(rb"(\d{1,18}):(\d{1,18})")
#: The arguments with which the publish script only reads the marker.
_READ_MARKER = ("", "")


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
    #: The keys that each script declares, as suffixes of the stream's key. While their slot is migrating, a cluster
    #: runs a script only on a node that has all of them.
    _SCRIPT_KEYS: ClassVar[tuple[str, ...]] = ("", ":relay")

    def __init__(self, client: redis.Redis | Server | Cluster, prefix: str = "", wait: Wait | None = None) -> None:
        self._servers = client if isinstance(client, Server | Cluster) else Server(client)
        self._prefix = prefix
        self._wait = wait or Wait()
        self.leases = Leases(self._script)
        self._pieces = PiecePublisher(lambda stream, arguments: self._script(self._PUBLISH, [(stream, arguments)])[0])
        self.backfills = BackfillChannel(self._servers, self._key)
        self.snapshots = SnapshotChannel(self._servers, self._key)
        self.checkpoints = CheckpointStore(self._servers, prefix)
        self.outboxes = OutboxRegistry(self._servers, prefix)
        self.memory_usage = MemoryUsage(self._servers, self._script, self._key)
        self.namespace = Namespace()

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
        servers = connect(url, timeout_seconds=timeout_seconds, block_seconds=block_seconds + max_wait_seconds(wait))
        return cls(servers, prefix, wait)

    @property
    def servers(self) -> Server | Cluster:
        """The connections, for `outbox.transport.shared_reads`."""
        return self._servers

    @property
    def prefix(self) -> str:
        """The prefix of every key."""
        return self._prefix

    def select_namespace(self, namespace: Namespace) -> None:
        """See `outbox.transport.Router.select_namespace`."""
        self.namespace = namespace

    @abstractmethod
    def look(self, streams: Sequence[str]) -> dict[str, StreamState | TransportError]:
        """Inspect several streams in one round trip, without trimming."""

    def close(self) -> None:
        self._servers.close()

    def markers(self, streams: Sequence[str]) -> dict[str, Marker | TransportError | None]:
        replies = self._script(self._PUBLISH, [(stream, _READ_MARKER) for stream in streams])
        return dict(zip(streams, map(_marker, replies), strict=True))

    def marker_call(self, stream: str) -> Call:
        """Return the call with which `markers` reads one marker."""
        return self._PUBLISH.by_hash(self._keyed(stream, _READ_MARKER))

    def prepare(self, runs: Sequence[Run]) -> Sequence[Run]:
        return PreparedRuns(runs, packed(runs))

    def publish(self, parts: Sequence[Part]) -> list[Marker | TransportError | None]:
        payloads = [packed(part.runs) for part in parts]
        size = sum(map(len, payloads))
        results: dict[int, Result] = {}
        if size <= self._pieces.limit:
            try:
                found = self._publish_whole(parts, payloads)
            except TransportUnavailable as error:
                if size <= SMALL_BYTES or isinstance(error, NotYetSafe) or not may_be_too_large(error):
                    raise
            else:
                suspects = {part.stream for part, result in zip(parts, found, strict=True) if may_be_too_large(result)}
                if size <= SMALL_BYTES or not suspects:
                    return found
                results = {
                    number: result
                    for number, (part, result) in enumerate(zip(parts, found, strict=True))
                    if part.stream not in suspects or result == part.marker
                }
        found = [results[n] if n in results else self._pieces.publish(part) for n, part in enumerate(parts)]
        self._await_durability([part.stream for part, got in zip(parts, found, strict=True) if got == part.marker])
        return found

    def _publish_whole(self, parts: Sequence[Part], payloads: Sequence[bytes]) -> list[Result]:
        """Publish all parts and wait for their durability in one round trip."""
        waits = wait_commands(self._wait)
        calls = [(part.stream, script_arguments(part, payload)) for part, payload in zip(parts, payloads, strict=True)]
        replies = self._script(self._PUBLISH, calls, waits)
        found = [_marker(reply) for reply in replies[: len(parts)]]
        if any(result == part.marker for part, result in zip(parts, found, strict=True)):
            self._check_durability(waits, replies[len(parts) :])
        return found

    def owners(self, streams: Sequence[str]) -> dict[str, str | TransportError | None]:
        replies = self._servers.run([owner_call(self._key(stream)) for stream in streams]) if streams else []
        return {
            stream: reply if isinstance(reply, TransportError) else reply[0] and reply[0].decode(errors="replace")
            for stream, reply in zip(streams, replies, strict=True)
        }

    def own(self, streams: Sequence[str], outbox: str) -> None:
        replies = self._pipeline(
            [(stream, (b"HSET", f"{self._key(stream)}:relay", "outbox", outbox)) for stream in streams]
        )
        for reply in replies:
            or_raise(reply)

    def confirm(self, streams: Sequence[str]) -> None:
        self._check_version()
        if self._wait.aof != "no" and any(
            query_optional(server, b"COMMAND", b"INFO", "WAITAOF") == [None]
            for server in self._servers.nodes().values()
        ):
            raise SettingsError(
                f"OUTBOX_WAIT_AOF: is {self._wait.aof}, but this server does not support WAITAOF; "
                "use Redis 7.2 or newer, or Valkey"
            )
        self._await_durability(streams)

    def _await_durability(self, streams: Sequence[str]) -> None:
        """Wait until all earlier writes to the servers of `streams` have the required durability."""
        waits = wait_commands(self._wait)
        if not waits or not streams:
            return
        # WAIT and WAITAOF cover only writes up to the connection's last one, so nothing on a new connection. A dummy
        # write extends them to all earlier writes.
        writes = [(stream, (b"HSET", f"{self._key(stream)}:relay", "waited", "1")) for stream in streams]
        replies = self._pipeline(writes, waits)
        written = replies[: len(streams)]
        # A server that rejects writes also rejects publishing, which gives a more useful error.
        if not all(isinstance(reply, TransportError) for reply in written):
            self._check_durability(waits, replies[len(streams) :])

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
                info = parse_info(query_optional(server, b"INFO", b"server") or b"")
                if "redis_version" in info and is_too_old(info["redis_version"]):
                    raise SettingsError(
                        f"REDIS_URL: Redis {info['redis_version']} is too old; upgrade to Redis 7.0 or newer, or Valkey"
                    )
                return

    def _check_durability(self, waits: list[Command], replies: Sequence[Any]) -> None:
        """Raise `NotYetSafe` unless every server's replies to `waits` confirm the required durability."""
        for (name, *wanted, _timeout), reply in zip(waits * (len(replies) // max(1, len(waits))), replies, strict=True):
            if isinstance(reply, TransportError):
                found = f"{name.decode()} was rejected: {reply}"
            else:
                reached = reply if isinstance(reply, list) else [reply]
                if all(have >= want for have, want in zip(reached, wanted, strict=True)):
                    continue
                places = ("server's disk", "replicas' disks") if len(wanted) == 2 else ("replicas",)
                found = ", ".join(
                    f"{place}: {have} of {want}"
                    for have, want, place in zip(reached, wanted, places, strict=True)
                    if want
                )
                found += f" within {self._wait.timeout_seconds:g} s"
            raise NotYetSafe(f"Redis: publishing is paused until published events are durable: {found}", name.decode())

    def memory_share(self) -> float | None:
        """In a cluster, report the fullest reachable node. With evenly spread lanes, the others are close to it."""
        return max((node.share for node in self.memory_usage.nodes().values()), default=None)

    def leave(self, streams: Sequence[str], keep_seconds: int, oldest: int | None, stays_seconds: int = 0) -> None:
        fields = ("keep", keep_seconds, "stays", stays_seconds, *(() if oldest is None else ("oldest", oldest)))
        self._pipeline([(stream, (b"HSET", f"{self._key(stream)}:relay", *fields)) for stream in streams])

    def withdraw(self, streams: Sequence[str]) -> None:
        """Delete the metadata that `leave` wrote. Ownership and markers remain."""
        for stream in streams:
            self._command(stream, b"HDEL", f"{self._key(stream)}:relay", "keep", "stays", "oldest")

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
        """Run a script per stream or queue, followed by `then`, in one round trip."""
        return script.run(self._servers, [self._keyed(stream, arguments) for stream, arguments in calls], then)

    def _keyed(self, stream: str, arguments: tuple[Any, ...]) -> Call:
        key = self._key(stream)
        keys = [key + suffix for suffix in self._SCRIPT_KEYS]
        return key, (len(keys), *keys, *map(_argument, arguments))

    def _key(self, stream: str) -> str:
        return f"{self._prefix}{{{self.namespace.qualify(stream)}}}"

    def _command(self, stream: str, *command: Any) -> Any:
        """Run one command on the stream's server."""
        return run_command(self._servers, self._key(stream), command)

    def _pipeline(self, commands: Sequence[tuple[str, Command]], then: Sequence[Command] = ()) -> list[Any]:
        """Run commands in one round trip, returning errors as replies. See `Servers.run`."""
        calls = [(self._key(stream), command) for stream, command in commands]
        return self._servers.run(calls, then) if calls else []


def _marker(reply: Any) -> Marker | TransportError | None:
    return reply if isinstance(reply, TransportError) else Marker.parse(reply.decode())


def _argument(value: Any) -> Any:
    return value if isinstance(value, bytes) else str(value)
