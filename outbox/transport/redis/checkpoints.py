"""Consumer checkpoints in Redis: the database commits on which a group's acknowledgements depend.

Invariants:

* A worker saves its checkpoint before it acknowledges, in the stream's hash slot.
* A checkpoint is deleted only by the script call that saves another one, unless its group is an unfinished clone.
* Saving works when Redis is out of memory, because consumers must be able to drain it.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from outbox.errors import TransportError
from outbox.transport.redis.scripts import Script
from outbox.transport.redis.servers import Servers, run_command
from outbox.transport.types import or_raise

_READ = Script.of("redis/checkpoints", flags="no-writes")
_WRITE = Script.of("redis/checkpoints", flags="allow-oom")
#: Idle time up to which a writer counts as a running worker. By default, it is active every three seconds.
_ACTIVE_SECONDS = 15.0
_FIELD = re.compile(rb"([0-9a-f]{32})=(\d{1,18}):(\d{1,18}):(\d{1,18})")


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A worker's latest checkpoint in one stream. Times are Unix milliseconds by the Redis clock.

    Attributes:
        writer: Identifies a sequence of one worker's checkpoints in one database.
        seq: The value that the writer committed to its row in ``consumer_checkpoints``.
        joined_ms: When the writer first saved a checkpoint.
        seen_ms: When the writer was last active, or 0 if it has stopped.
        idle_seconds: Time since `seen_ms`.
    """

    writer: uuid.UUID
    seq: int
    joined_ms: int
    seen_ms: int
    idle_seconds: float


@dataclass(frozen=True, slots=True)
class StreamCheckpoints:
    """A group's checkpoints in one stream.

    Attributes:
        server: Identifies the current run of the Redis server.
        is_complete: Redis cannot have lost a checkpoint since a worker last verified them: the hash still exists, and
            the server has not restarted or failed over.
        dropped: The note that `outbox drop-group` left, if no worker has acted on it yet.
        start_ms: See `CheckpointStore.save_start`.
    """

    checkpoints: Sequence[Checkpoint]
    server: str
    is_complete: bool
    dropped: str = ""
    start_ms: int | None = None


class CheckpointStore:
    """Reads and saves checkpoints. Errors that affect only some streams are returned per stream.

    Raises:
        TransportUnavailable: No server is available.
    """

    def __init__(self, servers: Servers, prefix: str) -> None:
        self._servers, self._prefix = servers, prefix

    def read(self, group: str, streams: Sequence[str]) -> dict[str, StreamCheckpoints | TransportError]:
        """Return each stream's checkpoints."""
        if together := self._run_together(_READ, group, streams, ("read",)):
            now, server, *hashes = together
            return {stream: _parse(now, server, fields) for stream, fields in zip(streams, hashes, strict=True)}
        replies = self._run(_READ, group, dict.fromkeys(streams, ("read",)))
        return {
            stream: reply if isinstance(reply, TransportError) else _parse(*reply) for stream, reply in replies.items()
        }

    def count_workers(self, streams: Mapping[str, Sequence[str]]) -> dict[str, int]:
        """Count each group's running workers from its checkpoints in the given streams, in one round trip.

        A worker stays active while it is paused, backfills or runs a handler. A group is omitted if no worker is active
        and not all have stopped: they may have crashed, or have a long CONSUMER_TAKEOVER_SECONDS.
        """
        keys = {self.key(group, stream): group for group, names in streams.items() for stream in names}
        commands = [(key, (b"EVAL", _READ.text, 1, key, "read")) for key in keys]
        found: dict[str, list[Checkpoint]] = {}
        for group, reply in zip(keys.values(), self._servers.run(commands) if commands else [], strict=True):
            if not isinstance(reply, TransportError):
                found.setdefault(group, []).extend(_parse(*reply).checkpoints)
        return {group: count for group, each in found.items() if (count := _count_workers(each)) is not None}

    def save(self, group: str, streams: Sequence[str], writer: uuid.UUID, seq: int) -> dict[str, TransportError]:
        """Save the writer's checkpoint in each stream."""
        return self._write(group, dict.fromkeys(streams, ("save", writer.hex, seq, "")))

    def save_verified(
        self, group: str, replaced: Mapping[str, StreamCheckpoints], writer: uuid.UUID, seq: int
    ) -> dict[str, TransportError]:
        """Save the writer's checkpoint, mark each stream as verified, and delete the `replaced` checkpoints.

        The note of a dropped group is deleted too. A checkpoint or note that has changed since it was read is kept.
        """
        calls = {}
        for stream, found in replaced.items():
            pairs = [(old.writer.hex, f"{old.seq}:{old.joined_ms}:{old.seen_ms}") for old in found.checkpoints]
            if found.dropped:
                pairs.append(("dropped", found.dropped))
            calls[stream] = ("save", writer.hex, seq, found.server, *(part for pair in pairs for part in pair))
        return self._write(group, calls)

    def touch(self, group: str, streams: Sequence[str], writer: uuid.UUID) -> dict[str, TransportError]:
        """Record that the writer is active, without changing or recreating its checkpoint."""
        return self._write(group, dict.fromkeys(streams, ("touch", writer.hex)))

    def rest(self, group: str, streams: Sequence[str], writer: uuid.UUID, quiet_seconds: float) -> bool:
        """If the group is quiet, keep the writer active without waking the others. Return whether that succeeded."""
        arguments = ("rest", writer.hex, round(quiet_seconds * 1000))
        together = self._run_together(_WRITE, group, streams, arguments)
        if together is not None:
            return bool(together == 1)
        replies = self._run(_WRITE, group, dict.fromkeys(streams, arguments))
        return all(reply == 1 for reply in replies.values())

    def leave(self, group: str, streams: Sequence[str], writer: uuid.UUID) -> dict[str, TransportError]:
        """Record that the writer has stopped. Its checkpoint remains."""
        return self._write(group, dict.fromkeys(streams, ("leave", writer.hex)))

    def delete(self, group: str, streams: Sequence[str]) -> None:
        """Delete the checkpoints of a group that has acknowledged nothing. Raises the error of any stream."""
        for stream, found in self.read(group, streams).items():
            key = self.key(group, stream)
            for checkpoint in or_raise(found).checkpoints:
                run_command(self._servers, key, (b"HDEL", key, checkpoint.writer.hex))

    def save_start(self, group: str, streams: Sequence[str], start_ms: int) -> None:
        """Store a copy of a consumer's start time in each stream that accepts it."""
        keys = [self.key(group, stream) for stream in streams]
        self._servers.run([(key, (b"HSET", key, "start", start_ms)) for key in keys])

    def _write(self, group: str, calls: Mapping[str, tuple[Any, ...]]) -> dict[str, TransportError]:
        """Write in one call if all streams have the same arguments. A write can be repeated after a partial failure."""
        arguments = set(calls.values())
        if len(arguments) == 1 and self._run_together(_WRITE, group, list(calls), arguments.pop()):
            return {}
        replies = self._run(_WRITE, group, calls)
        return {stream: reply for stream, reply in replies.items() if isinstance(reply, TransportError)}

    def _run(self, script: Script, group: str, calls: Mapping[str, Sequence[Any]]) -> dict[str, Any]:
        keys = {stream: self.key(group, stream) for stream in calls}
        replies = script.run(self._servers, [(key, (1, key, *calls[stream])) for stream, key in keys.items()])
        return dict(zip(calls, replies, strict=True))

    def _run_together(self, script: Script, group: str, streams: Sequence[str], arguments: Sequence[Any]) -> Any:
        """Return the reply of one call for all streams, or None if they need a call each.

        They do on a sharded server, and after an error, which may concern only some of them.
        """
        if len(streams) < 2 or not self._servers.reads_together:
            return None
        keys = [self.key(group, stream) for stream in streams]
        (reply,) = script.run(self._servers, [("", (len(keys), *keys, *arguments))])
        if isinstance(reply, TransportError):
            return None
        return reply

    def key(self, group: str, stream: str) -> str:
        return f"{self._prefix}{{{stream}}}:checkpoints:{group}"


def _count_workers(checkpoints: Sequence[Checkpoint]) -> int | None:
    active = [each for each in checkpoints if each.seen_ms and each.idle_seconds <= _ACTIVE_SECONDS]
    if not active:
        return 0 if checkpoints and not any(each.seen_ms for each in checkpoints) else None
    # A worker changes its writer now and then. The previous one is not seen after its successor has joined.
    newest_join = max(each.joined_ms for each in active)
    return len({each.writer for each in active if each.seen_ms >= newest_join})


def _parse(now: bytes, server: bytes, flat: Sequence[bytes]) -> StreamCheckpoints:
    fields = dict(zip(flat[::2], flat[1::2], strict=True))
    checkpoints = []
    for name, value in fields.items():
        if found := _FIELD.fullmatch(name + b"=" + value):
            seq, joined, seen = map(int, found.groups()[1:])
            # After the clock was set back, a writer that has exited must not count as active until it catches up.
            checkpoints.append(Checkpoint(uuid.UUID(name.decode()), seq, joined, seen, abs(int(now) - seen) / 1000))
    is_complete = fields.get(b"verified") == server
    dropped = fields.get(b"dropped", b"").decode(errors="replace")
    start = fields.get(b"start", b"")
    start_ms = int(start) if start.isdigit() else None
    return StreamCheckpoints(checkpoints, server.decode(), is_complete, dropped, start_ms)
