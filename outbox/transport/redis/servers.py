"""Redis server access and error translation. See `outbox.transport.redis.cluster` for clusters.

A call is a routing key and a command. redis-py's reply parsers are bypassed, so replies are the same in every client
version. A failed call returns a `TransportError` as its reply.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Protocol

import redis
from redis.client import NEVER_DECODE, CaseInsensitiveDict, PubSub
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import OutOfMemoryError, RedisError, ResponseError
from redis.exceptions import TimeoutError as RedisTimeoutError

from outbox import clock
from outbox.errors import (
    AccessDenied,
    GroupLost,
    OtherOutbox,
    StreamUnusable,
    TransportError,
    TransportUnavailable,
    WrongKeyType,
)
from outbox.scheduler import Timer
from outbox.text.redaction import redact
from outbox.transport.redis.reads import ParallelReads, ReadBuilder
from outbox.transport.types import or_raise

Command = tuple[Any, ...]
Call = tuple[str, Command]
#: SUBSCRIBE timeout. On a dead connection, a read can exceed its blocking time by this much.
_SUBSCRIBE_SECONDS = 1.0
#: Interval for repeating SUBSCRIBE. Nothing else reveals a peer that stays connected and no longer answers.
_RESUBSCRIBE_SECONDS = 30.0
#: Redis enlarges the query buffer of a connection for arguments above this size.
_LARGE_BYTES = 32 * 1024


class Servers(Protocol):
    """A standalone server or a cluster."""

    def run(self, calls: Sequence[Call], then: Sequence[Command] = ()) -> list[Any]:
        """Run calls in one round trip per server. A failed call does not stop the others.

        Each server involved runs `then` after its calls, on the same connection. Those replies follow the calls'
        replies, grouped by server. Unavailable servers contribute none.

        Raises:
            TransportUnavailable: No server is available.
        """

    def read(
        self, reader: tuple[str, str], keys: Sequence[str], command: ReadBuilder, block_seconds: float
    ) -> list[Any]:
        """Run a blocking read on all keys, and return the replies of the streams that have entries.

        Raises:
            TransportError: A read failed before any reply arrived.
        """

    @property
    def reads_together(self) -> bool:
        """Whether one command can address several streams, as far as is known. If so, `read` is such a command."""

    def unread(self) -> Mapping[tuple[str, str], list[Any]]:
        """Return, per reader, the replies that `read` has not yet returned. Do not call `read` afterwards."""

    def nodes(self) -> Mapping[str, Server]:
        """Return the primaries by name. A standalone server has an empty name."""

    def node_of(self, key: str) -> str:
        """Return the name of the primary that was last known to store a key."""

    def close(self) -> None:
        """Close the connections."""


class Server:
    """A single server or sharded endpoint, accessed through any redis-py client."""

    def __init__(self, client: redis.Redis) -> None:
        self._client = client
        self._is_sharded = False  # set by the first CROSSSLOT reply
        self._sharded_reads: ParallelReads | None = None

    def run(self, calls: Sequence[Call], then: Sequence[Command] = ()) -> list[Any]:
        try:
            with self._client.pipeline(transaction=False) as pipeline:
                pipeline.response_callbacks = CaseInsensitiveDict({})  # the client shares the original mapping
                add: Callable[..., Any] = pipeline.execute_command
                for name, *arguments in (*(command for _, command in calls), *then):
                    add(_command_name(name), *arguments, **{NEVER_DECODE: True})
                replies = pipeline.execute(raise_on_error=False)
        except RedisError as error:  # connection-level whatever its code, so not specific to a stream
            if isinstance(error, RedisTimeoutError):  # each idle connection would cost another timeout
                self._disconnect_idle()
            found = translated(error)
            raise TransportUnavailable(str(found), found.code) from error
        if any(isinstance(reply, OutOfMemoryError) for reply in replies):
            self._release_query_buffer(calls)
        return [self._error_reply(reply) if isinstance(reply, RedisError) else reply for reply in replies]

    def _error_reply(self, reply: RedisError) -> TransportError:
        error = translated(reply)
        if error.code == "CROSSSLOT":
            self._is_sharded = True
        return error

    def _release_query_buffer(self, calls: Sequence[Call]) -> None:
        """Disconnect after a large request. Its buffer counts as used memory for as long as the connection is busy."""
        if any(isinstance(value, bytes) and len(value) > _LARGE_BYTES for _, command in calls for value in command):
            self._disconnect_idle()

    def _disconnect_idle(self) -> None:
        with suppress(TypeError):  # an application's own pool may be unable to spare the connections in use
            self._client.connection_pool.disconnect(inuse_connections=False)

    def read(
        self, reader: tuple[str, str], keys: Sequence[str], command: ReadBuilder, block_seconds: float
    ) -> list[Any]:
        if not self._is_sharded:
            try:
                return [run_command(self, "", command(keys))]
            except StreamUnusable as error:
                if error.code != "CROSSSLOT":
                    raise
        if self._sharded_reads is None:
            self._sharded_reads = ParallelReads(partial(run_command, self))
        return self._sharded_reads.read(reader, keys, command, block_seconds)

    @property
    def reads_together(self) -> bool:
        return not self._is_sharded

    def unread(self) -> Mapping[tuple[str, str], list[Any]]:
        return self._sharded_reads.unread() if self._sharded_reads else {}

    def nodes(self) -> Mapping[str, Server]:
        return {"": self}

    def node_of(self, key: str) -> str:
        return ""

    def channels(self) -> PubSub:
        """Return a redis-py pub/sub client."""
        return self._client.pubsub()  # type: ignore[no-any-return,no-untyped-call]  # redis-py has no types for it

    def close(self) -> None:
        if self._sharded_reads:
            self._sharded_reads.close()
        self._client.close()


class Listener:
    """Waits for pub/sub messages on a dedicated connection. In a cluster, every node receives all messages.

    Args:
        key: Connect to the node that stores this key, instead of a random one.
    """

    def __init__(self, servers: Servers, key: str | None = None) -> None:
        self._servers = servers
        self._key = key
        self._channels: frozenset[str] = frozenset()
        self._pubsub: PubSub | None = None
        self._resubscribe = Timer()

    def subscribe(self, channels: Sequence[str]) -> bool:
        """Subscribe to channels. Return whether the subscription is new and may have missed messages.

        Raises:
            TransportError: Subscribing failed.
        """
        if self._channels == frozenset(channels) and not self._resubscribe.is_due():
            return False
        with self._translated():
            if self._pubsub is None:
                self._pubsub = self._node().channels()
            self._pubsub.subscribe(*channels)
            unconfirmed, deadline = len(channels), clock.monotonic() + _SUBSCRIBE_SECONDS
            while unconfirmed:
                message = self._pubsub.get_message(timeout=max(0.0, deadline - clock.monotonic()))
                if message is None and clock.monotonic() >= deadline:
                    raise RedisTimeoutError("SUBSCRIBE timed out")
                unconfirmed -= message is not None and message["type"] == "subscribe"
        self._channels = frozenset(channels)
        self._resubscribe.reset(_RESUBSCRIBE_SECONDS)
        return True

    def wait(self, seconds: float) -> bool:
        """Return whether a message was already buffered or arrives within `seconds`.

        Raises:
            TransportError: The listener is not connected.
        """
        with self._translated():
            if self._pubsub is None:
                raise RedisConnectionError("not listening")
            return self._pubsub.get_message(timeout=seconds) is not None

    def unsubscribe(self) -> None:
        """Unsubscribe until the next `subscribe`."""
        self._channels = frozenset()
        if self._pubsub is not None:
            with suppress(TransportError), self._translated():
                self._pubsub.unsubscribe()  # type: ignore[no-untyped-call]  # untyped in redis-py

    def _node(self) -> Server:
        nodes = self._servers.nodes()
        if self._key is None:
            return random.choice(list(nodes.values()))
        if node := nodes.get(self._servers.node_of(self._key)):
            return node
        raise TransportUnavailable("Redis: no node of the cluster serves the slot", "CLUSTERDOWN")

    def close_inherited(self) -> None:
        """In a forked child: close its copy of the socket, without the locks that `close` takes."""
        if connection := getattr(self._pubsub, "connection", None):
            connection.disconnect()  # redis-py shuts a socket down only in the process that opened it

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except (RedisError, OSError) as error:
            self.close()
            raise (
                translated(error)
                if isinstance(error, RedisError)
                else TransportUnavailable(f"Redis: {error}", "OSError")
            ) from error

    def close(self) -> None:
        """Close the connection."""
        pubsub, self._pubsub, self._channels = self._pubsub, None, frozenset()
        if pubsub is not None:
            with suppress(RedisError, OSError):
                pubsub.close()


def _command_name(name: bytes | str) -> str:
    """Return the name as a string, which tracing libraries that wrap redis-py require."""
    text = name.decode() if isinstance(name, bytes) else name
    return "info" if text == "INFO" else text  # redis-py decodes the reply to "INFO" despite NEVER_DECODE


def run_command(server: Server | Servers, key: str, command: Command) -> Any:
    """Run one command and return its reply. An error reply raises `TransportError`."""
    (reply,) = server.run([(key, command)])
    return or_raise(reply)


#: Error codes that affect one stream, not the whole server.
_STREAM_CODES = frozenset({"WRONGTYPE", "NOPERM", "CROSSSLOT", "ERR"})
#: The codes NOPERM and ERR are also used for single keys and bad arguments, so only the text identifies a refusal.
REFUSAL = re.compile(
    r"no permissions to run|can't run this command|unknown (redis )?(sub)?command|unsupported command"
    r"|command .*(not allowed|not supported|disabled)",
    re.IGNORECASE,
)
#: Error codes that the caller handles.
_OTHER_CODES = frozenset({"BUSYGROUP", "NOSCRIPT"})
#: redis-py drops the code from the text of the errors that it has classes for.
_CODES = {
    "OutOfMemoryError": "OOM",
    "ReadOnlyError": "READONLY",
    "NoPermissionError": "NOPERM",
    "NoScriptError": "NOSCRIPT",
    "ExecAbortError": "EXECABORT",
    "MasterDownError": "MASTERDOWN",
    "ClusterDownError": "CLUSTERDOWN",
    "TryAgainError": "TRYAGAIN",
    "ClusterCrossSlotError": "CROSSSLOT",
    "MovedError": "MOVED",
    "AskError": "ASK",
}


def translated(error: RedisError) -> TransportError:
    """Translate a redis-py error by class or error code, preserving it as the cause.

    The message is redacted because it can quote credentials (``unknown command 'AUTH', with args beginning with: …``).
    """
    found = _classify(error, redact(str(error)))
    found.__cause__ = error
    return found


def _classify(error: RedisError, text: str) -> TransportError:
    if isinstance(error, RedisConnectionError | RedisTimeoutError):
        return TransportUnavailable(f"Redis: {text}", type(error).__name__)
    code = getattr(error, "status_code", None) or _CODES.get(type(error).__name__) or text.partition(" ")[0]
    if text.removeprefix("ERR ").startswith("CROSSSLOT"):  # a proxy may prefix the code with ERR
        code = "CROSSSLOT"
    elif not code.isupper():  # old versions of the client drop ERR from the text
        code = "ERR"
    if code == "OTHEROUTBOX":  # see publish.lua
        return OtherOutbox()
    if code in ("NOGROUP", "UNBLOCKED"):
        return GroupLost(f"Redis: {text}", code)
    if code in ("MOVED", "ASK"):
        message = "this server is a cluster node; set REDIS_URL to redis+cluster://host:port"
        return StreamUnusable(f"Redis: {message}", code)
    if code in _STREAM_CODES and isinstance(error, ResponseError):
        if code == "NOPERM" or REFUSAL.search(text):
            return AccessDenied(f"Redis: {text}", code)
        kind = WrongKeyType if code == "WRONGTYPE" else StreamUnusable
        return kind(f"Redis: {text}", code)
    if code in _OTHER_CODES:
        return TransportError(f"Redis: {text}", code)
    return TransportUnavailable(f"Redis: {text}", code)
