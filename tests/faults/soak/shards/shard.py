"""One outbox with its PostgreSQL server, producer and relay, and the ways in which it fails."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from signal import SIGCONT, SIGSTOP
from typing import Any

import psycopg

from outbox import Event, record
from outbox.embedded import PostgresServer
from outbox.postgres import schema as schemas
from outbox.transport import streams_of
from outbox.transport.naming import Namespace
from tests.faults.soak import products
from tests.faults.soak.processes import Deployment, Process
from tests.faults.soak.shards.verdict import Change
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import TOPIC

Outage = Callable[[], AbstractContextManager[None]]

#: Keys that every outbox uses, and keys of each outbox alone.
_SHARED_KEYS, _OWN_KEYS = 3, 5
#: Mean pause between transactions. With two events in each, a producer commits about seven events per second.
_PAUSE_SECONDS = 0.25
_TABLES = """
    CREATE TABLE public.accounts (key text PRIMARY KEY, version bigint NOT NULL);
    CREATE TABLE public.journal (event_id uuid, key text, version bigint)
"""
_NEXT_VERSION = """
    INSERT INTO public.accounts AS a VALUES (%s, 1)
    ON CONFLICT (key) DO UPDATE SET version = a.version + 1 RETURNING version
"""


class Shard:
    """An outbox, which is idle until `start`.

    Args:
        name: ``OUTBOX_NAME``, or None for the unnamed outbox.
        start_process: Starts a command with the given environment variables.

    Attributes:
        streams: The stream keys.
        proxy: Carries the relay's PostgreSQL connections.
        confirmed: IDs of the events whose commit was confirmed, in order.
        is_down: Whether the outbox has yet to start, or is in an outage.
    """

    relays: Deployment

    def __init__(self, name: str | None, lanes: int, seed: int, start_process: Callable[..., Process]) -> None:
        self.name, self.label = name, name or "(unnamed)"
        namespace = Namespace(name) if name else Namespace()
        self.streams = [f"{{{namespace.qualify(stream)}}}" for stream in streams_of(TOPIC, lanes)]
        self.confirmed: list[str] = []
        self.is_down = True
        self._seed, self._stop = f"{seed} {self.label}", threading.Event()
        self._keys = [f"shared{n}" for n in range(_SHARED_KEYS)] + [f"{self.label}{n}" for n in range(_OWN_KEYS)]
        self._producer = threading.Thread(target=self._produce)
        with ExitStack() as stack:
            self._server = stack.enter_context(PostgresServer())
            schemas.upgrade(self._server.url, "outbox")
            with psycopg.connect(self._server.url) as connection:
                connection.execute(_TABLES)
                products.create_source(connection, prefix=self.label)
            self.proxy = stack.enter_context(Proxy(port_of(self._server.url)))
            self._stack = stack.pop_all()
        environment = {"DATABASE_URL": through(self.proxy, self._server.url), "OUTBOX_LANES": f"{TOPIC}={lanes}"}
        environment |= {"OUTBOX_NAME": name} if name else {}
        self._start_relay = partial(start_process, "outbox", "relay", **environment)

    def start(self) -> None:
        self.relays = Deployment(self._start_relay, random.Random(self._seed), size=1)
        self._producer.start()
        self.is_down = False

    def stop_producing(self) -> None:
        self._stop.set()
        if self._producer.is_alive():
            self._producer.join()

    def close(self) -> None:
        self.stop_producing()
        self._stack.close()

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self._server.url, autocommit=True)

    def journal(self) -> list[Change]:
        """Return the committed events, including those whose confirmation was lost."""
        with self.connect() as connection:
            rows = connection.execute("SELECT event_id::text, key, version FROM public.journal")
            return [Change(event_id, self.name, key, version) for event_id, key, version in rows]

    def outages(self) -> dict[str, Outage]:
        """Return the outages by their tally key. Each lasts for its block."""
        server, signal_relay = self._server, self.relays.send_signal
        return {
            "relays killed": self.relays.killed,
            "relays frozen": partial(_between, partial(signal_relay, SIGSTOP), partial(signal_relay, SIGCONT)),
            "outbox databases killed": partial(_between, server.kill, server.start),
            "outbox databases stopped": partial(_between, server.stop, server.start),
            "outbox databases frozen": partial(_between, server.pause, server.resume),
        }

    def deaf(self, wait_for_delivery: Callable[[], object]) -> AbstractContextManager[None]:
        """Return an outage that only the relay can end, by replacing its connections."""
        return _between(self.proxy.deafen, wait_for_delivery)

    def _produce(self) -> None:
        rng, url = random.Random(self._seed), self._server.url
        while not self._stop.is_set():
            try:
                with psycopg.connect(url, connect_timeout=2) as connection:
                    while not self._stop.wait(rng.uniform(0, 2 * _PAUSE_SECONDS)):
                        self._write(connection, rng)
            except psycopg.OperationalError:
                self._stop.wait(0.2)

    def _write(self, connection: psycopg.Connection[Any], rng: random.Random) -> None:
        """Record up to three events of one key, so that a retry often has successors to hold back."""
        key, ids = rng.choice(self._keys), []
        for _ in range(rng.randint(1, 3)):
            [(version,)] = connection.execute(_NEXT_VERSION, (key,))
            event = Event(topic=TOPIC, type="credited", key=key, version=version, payload={})
            record(connection, event)
            connection.execute("INSERT INTO public.journal VALUES (%s, %s, %s)", (event.id, key, version))
            ids.append(str(event.id))
        products.write(connection, rng, prefix=self.label)
        if rng.random() < 0.1:
            connection.rollback()
        else:
            connection.commit()
            self.confirmed += ids


@contextmanager
def _between(fail: Callable[[], object], recover: Callable[[], object]) -> Iterator[None]:
    fail()
    try:
        yield
    finally:
        recover()
