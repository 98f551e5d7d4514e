"""Lua script loading and execution, and event serialization for the publish scripts."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import Any

import msgspec

from outbox.envelope import Run
from outbox.transport.redis.servers import Call, Command, Servers


@dataclass(frozen=True, slots=True)
class Script:
    """A Lua script and the SHA-1 that identifies it on the server."""

    text: str
    sha: str

    @classmethod
    def of(cls, *names: str, flags: str = "") -> Script:
        """Concatenate the named Lua files of this package, with optional Redis 7.0 script flags."""
        text = (f"#!lua flags={flags}\n" if flags else "") + "".join(
            (files("outbox.transport") / f"{name}.lua").read_text(encoding="utf-8") for name in names
        )
        script = cls(text, hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())
        LOADED[names[-1]] = script
        return script

    def run(self, servers: Servers, calls: Sequence[Call], then: Sequence[Command] = ()) -> list[Any]:
        """Call the script by its hash, and send its text to the servers that have not cached it. See `Servers.run`.

        Args:
            calls: For each call, the routing key and what follows the script in EVAL: key count, keys and arguments.
        """
        if not calls:
            return []
        replies = servers.run(list(map(self.by_hash, calls)), then)
        uncached = {n: call for n, call in enumerate(calls) if getattr(replies[n], "code", None) == "NOSCRIPT"}
        if not uncached:
            return replies
        retried = servers.run([(key, (b"EVAL", self.text, *arguments)) for key, arguments in uncached.values()], then)
        for n, reply in zip(uncached, retried, strict=False):
            replies[n] = reply
        return replies + retried[len(uncached) :]

    def by_hash(self, call: Call) -> Call:
        """Complete one call as `run` first sends it. A server that has not cached the script replies NOSCRIPT."""
        key, arguments = call
        return key, (b"EVALSHA", self.sha, *arguments)

    def dry_run(self) -> str:
        """Return a variant that the server compiles with the same flags, but that returns before any command."""
        flags, _, body = self.text.partition("\n") if self.text.startswith("#!") else ("", "", self.text)
        return f"{flags}\ndo return 0 end\n{body}"


#: Every script by the name of its last file, for the doctor commands.
LOADED: dict[str, Script] = {}


#: Runs a script once per (stream, arguments) pair, returning errors as replies.
ScriptRunner = Callable[[Script, Sequence[tuple[str, tuple[Any, ...]]]], list[Any]]


class PreparedRuns(list[Run]):
    """Runs with their cached serialization."""

    def __init__(self, runs: Sequence[Run], packed: bytes) -> None:
        super().__init__(runs)
        self.packed = packed


_pack = msgspec.msgpack.Encoder().encode


def packed(runs: Sequence[Run]) -> bytes:
    """Serialize runs for the script. Redis cannot decode msgpack's binary type, so all payloads are strings."""
    if isinstance(runs, PreparedRuns):
        return runs.packed
    return _pack([(run.names, _strings(run.columns[0]), *run.columns[1:]) for run in runs])


def _strings(payloads: Sequence[bytes]) -> Sequence[str | msgspec.Raw]:
    try:
        return list(map(bytes.decode, payloads))
    except UnicodeDecodeError:
        return list(map(msgpack_string, payloads))


def msgpack_string(data: bytes) -> msgspec.Raw:
    """Encode bytes as a MessagePack str32, because Redis cannot decode the binary type."""
    return msgspec.Raw(b"\xdb%b%b" % (len(data).to_bytes(4), data))
