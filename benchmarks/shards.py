"""One consumer of 1 and of 16 named outboxes, on one server and on a cluster of three primaries.

Both variants drain the same backlog, in alternating slices. Each outbox has its own schema and relay. The relays run
only between measurements, so they do not compete for the cores. The idle rows count the commands and connections of a
`consumer run` process.
"""

from __future__ import annotations

import gc
import os
import secrets
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
import redis

from benchmarks.consumer import WARMUP_EVENTS, create_tables, credit, credit_many
from benchmarks.deployment import wait_until
from benchmarks.measure import VALKEY_SETTINGS, Bench, value
from benchmarks.peers.environments import running
from consumer import Consumer
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, Writer
from outbox.cli.commands import tune_gc
from outbox.postgres import schema
from outbox.relay import Relay
from outbox.settings import RelaySettings
from tests.support.cluster import Cluster

#: Numbers of outboxes, and their labels. The first is the baseline.
_OUTBOXES = {1: "1 outbox", 16: "16 outboxes"}
_SLICES = 4
_PAYLOAD = {"amount_halala": 5000, "note": "x" * 160}
_IDLE_SECONDS = 6.0
_STARTUP_SECONDS = 2.0

_IDLE_TOPIC = os.environ.get("TOPIC", "idle")
idle = Consumer(_IDLE_TOPIC, topics=[_IDLE_TOPIC])
idle.on("payment.received")(credit)


@dataclass(frozen=True)
class _Topology:
    """A Redis deployment. `client` routes by key, and `nodes` has one client per server."""

    name: str
    url: str
    client: Any
    nodes: Sequence[Any]

    def total(self, field: str) -> int:
        """Return the sum of an INFO field over the servers."""
        return sum(node.info()[field] for node in self.nodes)


class _Shards:
    """Named outboxes and their relays."""

    def __init__(self, bench: Bench, db: psycopg.Connection[Any], topology: _Topology) -> None:
        self._db, self._relays = db, dict[str, Relay]()
        for _ in range(max(_OUTBOXES)):
            name = f"shard_{secrets.token_hex(4)}"
            schema.upgrade(bench.postgres, "outbox", schema=name)
            settings = RelaySettings(database_url=bench.postgres, redis_url=topology.url, name=name, schema_name=name)  # type: ignore[arg-type]  # strings are accepted
            self._relays[name] = Relay(settings)

    def publish(self, topic: str, outboxes: int, events: int) -> None:
        """Divide the events among the first `outboxes`, and publish them."""
        for index, (name, relay) in enumerate([*self._relays.items()][:outboxes]):
            share = [
                Event(topic=topic, type="payment.received", key=f"wallet-{n % 1000}", version=n + 1, payload=_PAYLOAD)
                for n in range(index, events, outboxes)
            ]
            with self._db.transaction():
                for start in range(0, len(share), 1000):
                    Writer(schema=name).record(self._db, *share[start : start + 1000])
            left = len(share)
            while left > 0:
                left -= relay.run_once().published

    def wait_until_started(self, consumer: str, events: int, step: Callable[[], object] = lambda: None) -> None:
        """Run the relays and `step` until a new consumer has applied its events and has no gap in a named outbox.

        It asks each relay whether it missed earlier events, and polls for the reply.
        """
        query = """
            SELECT count(*) = %(events)s AND NOT EXISTS (
                SELECT FROM consumer_gaps WHERE consumer = %(consumer)s AND stream ~ ':outbox='
            )
            FROM processed_messages WHERE consumer = %(consumer)s
        """

        def has_started() -> bool:
            for relay in self._relays.values():
                relay.run_once()
            step()
            return bool(value(self._db, query, {"consumer": consumer, "events": events}))

        assert wait_until(has_started, 60), "the consumer did not catch up with every outbox"

    def close(self) -> None:
        for relay in self._relays.values():
            relay.close()


def run(bench: Bench) -> None:
    """Measure one round."""
    gc.collect()
    tune_gc()  # the CLI does this at startup
    with psycopg.connect(bench.postgres, autocommit=True) as db:
        create_tables(bench, db)
        for start in (_single_server, _cluster):
            with start(bench) as topology, closing(_Shards(bench, db, topology)) as shards:
                _drain(bench, topology, shards, "per event", max(WARMUP_EVENTS, bench.events // 100))
                _drain(bench, topology, shards, "on_batch", max(WARMUP_EVENTS, bench.events // 4))
                for outboxes in bench.order([*_OUTBOXES]):
                    _idle(bench, topology, shards, outboxes)
        applied = value(db, "SELECT count(*) FROM processed_messages")
        assert value(db, "SELECT sum(balance) FROM wallet") == 5000 * applied, "balances do not match the ledger"


@contextmanager
def _single_server(bench: Bench) -> Iterator[_Topology]:
    with redis.Redis.from_url(bench.valkey) as client:
        yield _Topology("one server", bench.valkey, client, [client])


@contextmanager
def _cluster(bench: Bench) -> Iterator[_Topology]:
    with Cluster(replicas=False, settings=VALKEY_SETTINGS) as cluster:
        cluster.set_node_timeout(15)  # the servers' default
        bench.cluster_nodes += [node.pid for node in cluster.nodes]
        yield _Topology("cluster", cluster.url, cluster.shared_client, cluster.clients)


def _drain(bench: Bench, topology: _Topology, shards: _Shards, handler: str, slice_events: int) -> None:
    settings = ConsumerSettings(database_url=bench.postgres, redis_url=topology.url)  # type: ignore[arg-type]  # strings are accepted
    with ExitStack() as stack:
        workers = {}
        for outboxes in _OUTBOXES:
            topic = _new_topic()
            consumer = Consumer(topic, topics=[topic])
            if handler == "on_batch":
                consumer.on_batch("payment.received", raw=True)(credit_many)
            else:
                consumer.on("payment.received")(credit)
            worker = stack.enter_context(closing(Worker(consumer, settings)))
            workers[outboxes], warmup = (topic, worker), max(outboxes, slice_events // 4)
            shards.publish(topic, outboxes, warmup)
            shards.wait_until_started(topic, warmup, worker.run_once)
        for number in range(_SLICES):
            for outboxes in bench.order([*_OUTBOXES])[:: -1 if number % 2 else 1]:
                topic, worker = workers[outboxes]
                shards.publish(topic, outboxes, slice_events)
                label = f"{topology.name}, {handler}: {_OUTBOXES[outboxes]}"
                with bench.measure(label, role="baseline" if outboxes == 1 else "") as measurement:
                    _consume(worker, slice_events)
                    measurement.events = slice_events


def _idle(bench: Bench, topology: _Topology, shards: _Shards, outboxes: int) -> None:
    topic = _new_topic()
    shards.publish(topic, outboxes, outboxes)
    environment = os.environ | {"DATABASE_URL": bench.postgres, "REDIS_URL": topology.url, "TOPIC": topic}
    with running(f"{shlex.quote(sys.executable)} -m consumer run {__name__}:idle", environment) as pid:
        shards.wait_until_started(topic, outboxes)
        time.sleep(_STARTUP_SECONDS)
        label = f"{topology.name}, idle Redis commands: {_OUTBOXES[outboxes]}"
        with bench.measure(label, role="limit") as measurement:
            measurement.process = pid
            measurement.restart()
            commands = topology.total("total_commands_processed") + len(topology.nodes)  # these INFO calls count too
            time.sleep(_IDLE_SECONDS)
            measurement.events = topology.total("total_commands_processed") - commands
            connections = topology.total("connected_clients")
    # Counted by their disappearance, because the relays open connections on demand.
    time.sleep(_STARTUP_SECONDS / 4)
    measurement.details["redis_connections"] = connections - topology.total("connected_clients")


def _new_topic() -> str:
    """Return a name for a topic and its consumer. Each variant has its own, because consumers remember outboxes."""
    return f"payments-{secrets.token_hex(4)}"


def _consume(worker: Worker, events: int) -> None:
    while events > 0:
        events -= sum(worker.run_once().values())
