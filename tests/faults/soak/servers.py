"""The soak test's Redis servers, and the faults common to every topology."""

from __future__ import annotations

import random
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import redis

from outbox.embedded import ValkeyServer
from outbox.transport import streams_of
from tests.faults.soak.network import Fault, freeze
from tests.support.proxy import Proxy, port_of
from tests.support.relay_harness import TOPIC
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from tests.faults.soak.recorder import StreamRecorder

#: Command timeout. Generous, because a failure to restore a setting would make a fault permanent.
_SECONDS = 20.0
#: How a port appears in a redirection, in CLUSTER SLOTS and in SENTINEL MASTERS.
_ADDRESS_FORMS = (b"127.0.0.1:%d", b"127.0.0.1\r\n:%d", b"port\r\n$5\r\n%d")
#: Errors raised while a stream's server is unavailable.
UNAVAILABLE = (redis.RedisError, OSError, LookupError, ValueError)


class Servers(ABC):
    """The Redis servers that hold the streams.

    Attributes:
        url: Connection URL for relays and consumers.
        streams: The stream keys.
    """

    url: str
    lanes = 1

    def __init__(self, rng: random.Random) -> None:
        self.streams = [f"{{{stream}}}" for stream in streams_of(TOPIC, self.lanes)]
        self._rng, self._stack = rng, ExitStack()
        self._proxies: list[Proxy] = []

    def close(self) -> None:
        self._stack.close()

    @abstractmethod
    def node(self, stream: str) -> ValkeyServer:
        """Return the stream's primary. Raises LookupError or ValueError while there is none."""

    @abstractmethod
    def own_faults(self) -> dict[str, Fault]:
        """Return the faults specific to this topology."""

    @abstractmethod
    def _wait_until_healthy(self) -> None:
        """Wait until replication is restored, so that another failover is possible."""

    @abstractmethod
    def freeze_and_replace(self, seconds: float) -> None:
        """Fail over from a frozen primary, which stays frozen for at least `seconds`."""

    def _without_failover(self) -> AbstractContextManager[None]:
        """Keep a silent primary in office during the block."""
        return nullcontext()

    def freeze(self, seconds: float) -> None:
        """Freeze a primary without a failover."""
        with self._without_failover():
            freeze(self._random_primary(), seconds)

    def deafen(self) -> None:
        """Silence the existing connections to `url` permanently. New connections work."""
        for proxy in self._proxies:
            proxy.deafen()

    def _behind_proxies(self, url: str, servers: Sequence[ValkeyServer]) -> str:
        """Put a proxy before each server, and return the new URL. Servers still reach each other directly."""
        lies: dict[bytes, bytes] = {}
        for server in servers:
            proxy = self._stack.enter_context(Proxy(port_of(server.url)))
            proxy.lies = lies
            self._proxies.append(proxy)
            url = url.replace(f":{server.port}", f":{proxy.port}")
            lies |= {form % port_of(server.url): form % proxy.port for form in _ADDRESS_FORMS}
        return url

    def client(self, stream: str, timeout_seconds: float = _SECONDS) -> redis.Redis:
        return self._connect(self.node(stream), timeout_seconds)

    def _connect(self, server: ValkeyServer, timeout_seconds: float = _SECONDS) -> redis.Redis:
        return redis.Redis.from_url(server.url, protocol=2, socket_timeout=timeout_seconds)

    def faults(self, recorder: StreamRecorder, groups: Sequence[str]) -> dict[str, Fault]:
        """Return the faults common to all topologies, and `own_faults`."""

        def on_stream(*commands: tuple[Any, ...]) -> Fault:
            def fault() -> None:
                stream = self._random_stream()
                at = {"KEY": stream, "MARKER": f"{stream}:relay"}
                recorder.destroy(stream, *(tuple(at.get(word, word) for word in command) for command in commands))

            return fault

        def wrong_type() -> None:
            stream = self._random_stream()
            recorder.destroy(stream, ("DEL", stream), ("SET", stream, "not a stream"))
            time.sleep(1)
            recorder.destroy(stream, ("DEL", stream))

        def delete_entries() -> None:
            """Delete the newest entries, which are probably unread or pending, and some older ones."""
            stream = self._random_stream()
            with self.client(stream) as client:
                entries = client.xrevrange(stream, count=300)
            if names := [name for name, _ in entries[:30]] + [name for name, _ in entries[30::3]]:
                recorder.destroy(stream, ("XDEL", stream, *names))

        return {
            "flushes": lambda: self._flush(self._random_primary(), recorder),
            "streams deleted": on_stream(("DEL", "KEY")),
            "markers deleted": on_stream(("DEL", "MARKER")),
            "streams deleted with their markers": on_stream(("DEL", "KEY", "MARKER")),
            "external trims": on_stream(("XTRIM", "KEY", "MAXLEN", "5")),
            "external deletions": delete_entries,
            "streams of a wrong type": wrong_type,
            "groups destroyed": lambda: on_stream(("XGROUP", "DESTROY", "KEY", self._rng.choice(groups)))(),
            "scripts flushed": lambda: self._command(self._random_primary(), "SCRIPT", "FLUSH"),
            "Redis full": lambda: self._configure_temporarily({"maxmemory": "1mb"}, {"maxmemory": "0"}),
            "evictions": lambda: self._configure_temporarily(
                {"maxmemory-policy": "allkeys-lru", "maxmemory": "1mb"},
                {"maxmemory": "0", "maxmemory-policy": "noeviction"},
            ),
            "Redis without enough replicas": lambda: self._configure_temporarily(
                {"min-replicas-to-write": "5"}, {"min-replicas-to-write": "0"}
            ),
            "Redis unable to save": self._misconf,
        } | self.own_faults()

    def flush_all(self, recorder: StreamRecorder) -> None:
        """Flush every primary that holds a stream."""
        for server in {self.node(stream) for stream in self.streams}:
            self._flush(server, recorder)

    def restart_with_data(self) -> None:
        """Restart every primary that holds a stream, losing nothing."""
        for server in {self.node(stream) for stream in self.streams}:
            self._command(server, "CONFIG", "SET", "save", "3600 1")  # saves at shutdown; the restart resets it
            server.restart()
            self._wait_until_healthy()
            (server.data_dir / "data/dump.rdb").unlink(missing_ok=True)  # other faults expect an empty restart

    def _flush(self, server: ValkeyServer, recorder: StreamRecorder) -> None:
        for stream in self.streams:
            if self.node(stream) is server:
                recorder.destroy(stream)  # without commands, this only records the entries
        self._command(server, "FLUSHALL")

    def _random_stream(self) -> str:
        return self._rng.choice(self.streams)

    def _random_primary(self) -> ValkeyServer:
        """Return the primary of a random stream."""
        return self.node(self._random_stream())

    def _command(self, server: ValkeyServer, *command: Any) -> Any:
        with self._connect(server) as client:
            return client.execute_command(*command)

    def _configure_temporarily(self, settings: dict[str, str], defaults: dict[str, str]) -> None:
        server = self._random_primary()
        for pair in settings.items():
            self._command(server, "CONFIG", "SET", *pair)
        time.sleep(1)
        for pair in defaults.items():
            self._command(server, "CONFIG", "SET", *pair)

    def _misconf(self) -> None:
        """Cause MISCONF by saving the snapshot over a directory, which fails even for root."""
        server = self._random_primary()
        (server.data_dir / "data" / "folder").mkdir(exist_ok=True)
        with self._connect(server) as client:

            def save(name: str, status: str) -> None:
                client.config_set("dbfilename", name)

                def saved() -> bool:
                    with suppress(redis.ResponseError):  # another snapshot is in progress
                        client.bgsave()
                    return client.info("persistence")["rdb_last_bgsave_status"] == status

                eventually(saved, 20, f"a snapshot is {status}")

            client.config_set("save", "3600 1")
            save("folder", "err")
            time.sleep(1)
            save("dump.rdb", "ok")
            client.config_set("save", "")
