"""The system under test: a producer, a relay and consumers on dedicated servers."""

from __future__ import annotations

import math
import secrets
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any, Self
from unittest import mock

import psycopg
import redis
from psycopg import sql
from psycopg.conninfo import make_conninfo

from consumer import Consumer
from consumer.processing import durability
from consumer.settings import ConsumerSettings
from consumer.worker import Worker, acknowledgement_delay
from consumer.worker.shared_state import CrashRecord, WorkerState, allocate_states
from outbox import Event, Job, record
from outbox.embedded import PostgresServer
from outbox.envelope import QUEUE_PREFIX
from outbox.postgres import schema as schemas
from outbox.relay import Counts, Relay, delayed_events
from outbox.relay.recovery import lease
from outbox.settings import RelaySettings
from tests.proof.crash_points import handlers
from tests.proof.crash_points.handlers import QUEUE, TABLES, TOPIC, job_consumer, ledger
from tests.proof.crash_points.wire import ExchangeProxy, Fault, ProcessResult
from tests.support.bouncer import Bouncer
from tests.support.clocks import age_redis
from tests.support.committing_service import CommittingService
from tests.support.proxy import port_of
from tests.support.wal import crash, wal_writer_suspended

#: An interval in seconds that never elapses during a run, which keeps the exchanges repeatable.
_NEVER = 60.0
_HOUR = 3600
#: Longer than a run on a busy machine, because its snapshots age meanwhile, and shorter than the shift of `World.age`.
RETENTION_SECONDS = 12 * _HOUR


class World:
    """A database and a dedicated Redis server, with snapshots of both.

    Args:
        server: A PostgreSQL server that may be killed.
        redis_url: A server that may be flushed.

    Attributes:
        worker_state: Shared memory from which a replacement worker reads crash records.
        driver: If set, `ledger` runs with ``database=`` on this driver, through the same proxy.
        lost_rows: The committed ledger rows that the last crash of PostgreSQL destroyed.
    """

    def __init__(self, server: PostgresServer, redis_url: str) -> None:
        self._postgres, self._server = server, server.url
        self._bouncer: Bouncer | None = None
        self.driver = ""
        self.lost_rows = 0
        self._ports = {"PostgreSQL": port_of(server.url), "Redis": port_of(redis_url)}
        self.proxy, self._proxied = ExchangeProxy(self._ports, self._crash), False
        self.redis: Any = redis.Redis.from_url(redis_url)
        (self.worker_state,) = allocate_states(1)
        self._admin = psycopg.connect(server.url, autocommit=True)
        self._saved: dict[str, dict[bytes, bytes]] = {}
        self._databases: set[str] = set()
        self._name = f"crash_{secrets.token_hex(4)}"
        self._database: psycopg.Connection[Any] | None = None

    def close(self) -> None:
        self.disconnect()
        for name in list(self._databases):
            self._drop(name)
        self._admin.close()
        self.redis.close()
        self.proxy.close()
        self.set_pooled(False)

    def set_pooled(self, pooled: bool) -> None:
        """Connect later processes through a new PgBouncer, or directly."""
        if self._bouncer:
            self._bouncer.close()
        self._bouncer = Bouncer(self._server).start() if pooled else None
        self._ports["PostgreSQL"] = port_of((self._bouncer or self._postgres).url)

    def _crash(self) -> None:
        self._admin.close()
        self.lost_rows = crash(self._postgres, make_conninfo(self._server, dbname=self._name))
        self._admin = psycopg.connect(self._server, autocommit=True)

    # --- snapshots ---

    def open(self) -> None:
        """Save the initial snapshots: ``empty`` (unmigrated), ``new`` (migrated) and ``ready`` (after a first run)."""
        self.redis.flushall()
        self._clone(self._name, "template0")
        self.db.execute(TABLES)
        self.save("empty")
        # Run in this process, so that children inherit the imports and warm caches.
        self.migrate()
        self.save("new")
        self.restart(ledger, job_consumer)
        self.begin("new")
        self.relay()
        self.consume(ledger, job_consumer)
        self.save("ready")

    def begin(self, saved: str) -> None:
        """Restore the named snapshot."""
        self.disconnect()
        self._drop(self._name)
        self._clone(self._name, f"{self._name}_{saved}")
        self.redis.flushall()
        self.redis.script_flush()
        with self.redis.pipeline(transaction=False) as pipeline:
            for key, value in self._saved[saved].items():
                pipeline.restore(key, 0, value)
            pipeline.execute()

    def has(self, name: str) -> bool:
        """Return whether the snapshot exists."""
        return name in self._saved

    def save(self, name: str) -> None:
        """Save a snapshot of both servers."""
        self.disconnect()
        self._drop(f"{self._name}_{name}")
        self._clone(f"{self._name}_{name}", self._name)
        self._deactivate_checkpoints()
        keys = [key for key in self.redis.keys("*") if b"{:lease:" not in key]  # a clone is another database
        with self.redis.pipeline(transaction=False) as pipeline:
            for key in keys:
                pipeline.dump(key)
            self._saved[name] = dict(zip(keys, pipeline.execute(), strict=True))

    def _deactivate_checkpoints(self) -> None:
        """Mark every worker as stopped. A clone is another database, so it would wait for a crashed worker."""
        for key in self.redis.keys("*}:checkpoints:*"):
            for writer, value in self.redis.hgetall(key).items():
                if writer not in (b"verified", b"changed"):
                    seq, joined, _seen = value.split(b":")
                    self.redis.hset(key, writer, b":".join((seq, joined, b"0")))

    def disconnect(self) -> None:
        """Close our own connection to the database."""
        if self._database is not None:
            self._database.close()
        self._database = None

    def _clone(self, name: str, template: str) -> None:
        statement = "CREATE DATABASE {} TEMPLATE {} STRATEGY FILE_COPY"
        self._admin.execute(sql.SQL(statement).format(sql.Identifier(name), sql.Identifier(template)))
        self._databases.add(name)

    def _drop(self, name: str) -> None:
        self._admin.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))
        self._databases.discard(name)

    @property
    def db(self) -> psycopg.Connection[Any]:
        """A database connection that bypasses the proxy."""
        if self._database is None:
            self._database = psycopg.connect(self._server, dbname=self._name, autocommit=True)
        return self._database

    def one(self, query: str, *parameters: Any) -> Any:
        row = self.db.execute(query, parameters).fetchone()
        return row[0] if row else None

    # --- operations for child processes ---

    @property
    def urls(self) -> dict[str, str]:
        ports = self.proxy.ports if self._proxied else self._ports
        return {
            "database_url": (
                f"postgresql://postgres@127.0.0.1:{ports['PostgreSQL']}/{self._name}?sslmode=disable&gssencmode=disable"
            ),
            "redis_url": f"redis://127.0.0.1:{ports['Redis']}/0",
        }

    def run(self, work: Callable[[Self], object], number: int = 0, fate: Fault = Fault.KILLED) -> ProcessResult:
        """See `ExchangeProxy.run`; `work` gets this world."""

        def proxied() -> None:
            self._proxied, handlers.query_outside = True, self.one
            with (  # exchanges must not depend on machine load
                mock.patch.object(durability, "_FLUSH_SECONDS", math.inf),
                mock.patch.object(durability, "_SHORT_JOB_SECONDS", math.inf),
                mock.patch.multiple(delayed_events, _CHECK_SECONDS=_NEVER, _GROUP_SECONDS=_NEVER),
                mock.patch.object(lease, "RENEW_SECONDS", math.inf),
                mock.patch.object(acknowledgement_delay, "_DELAY_SECONDS", 0.0),  # see `consume_singly`
            ):
                work(self)

        self.disconnect()
        with wal_writer_suspended(self._postgres) if fate is Fault.CRASH else nullcontext():
            return self.proxy.run(proxied, number, fate)

    def pay(self, *versions: int, key: str = "A", fails: int = 0, job: bool = False, **fields: Any) -> None:
        """Commit a payment and an event or job per version. Events are followed by one "limited" event.

        Args:
            fails: How many times each payment's handler fails.
        """
        given = {"type": "paid", "key": key, "payload": {"fails": fails}} | fields
        where = {"queue": QUEUE} if job else {"topic": TOPIC}
        events = [(Job if job else Event)(**where, version=version, **given) for version in versions]
        with psycopg.connect(self.urls["database_url"]) as connection:
            for event in events:
                row = event.id, key, event.version, fails
                connection.execute("INSERT INTO public.payments VALUES (%s, %s, %s, %s)", row)
            limited = [] if job else [Event(topic=TOPIC, type="limited", key=key, version=versions[-1], payload={})]
            record(connection, *events, *limited)

    def migrate(self) -> None:
        """Create the outbox and consumer tables."""
        for branch in ("outbox", "consumer"):
            schemas.upgrade(self.urls["database_url"], branch)  # type: ignore[arg-type]

    def relay(self, **options: Any) -> None:
        """Run a relay until it is idle."""
        settings = {
            "check_seconds": _NEVER,
            "trim_seconds": _NEVER,
            "backoff_max_seconds": 0.01,
            "partition_rows": 1000,
            "partitions_ahead": 1,
            "retention_seconds": RETENTION_SECONDS,
            "stream_keep_seconds": RETENTION_SECONDS,
        }
        _RelayUntilIdle(RelaySettings(**(settings | self.urls | options))).run()

    def worker(
        self,
        consumer: Consumer = ledger,
        *,
        state: WorkerState | None = None,
        crash_records: Sequence[CrashRecord] = (),
        **options: Any,
    ) -> Worker:
        """Return a worker that stops when idle."""
        if self.driver and consumer is ledger:
            service = CommittingService(self.driver, self.urls["database_url"], pooled=self._bouncer is not None)
            consumer = handlers.joined_ledger(service)
        settings = {
            "check_seconds": 1.0 if self.has_orphans else _NEVER,
            "block_seconds": 0.001,
            "takeover_seconds": _NEVER,
            "backoff_max_seconds": 0.01,
        }
        settings |= {"claim_seconds": 1.0 if self.has_orphans else _NEVER, "ledger_partitions_ahead": 1}
        return _WorkerUntilIdle(
            consumer, ConsumerSettings(**(settings | self.urls | options)), state=state, crash_records=crash_records
        )

    def consume(self, *consumers: Consumer, **options: Any) -> None:
        """Run each consumer until it is idle."""
        for consumer in consumers or (ledger,):
            self.worker(consumer, **options).run()

    def consume_singly(self, delay_events: int) -> None:
        """Fetch one event at a time until idle. The acknowledgement delay elapses after every `delay_events` events."""
        worker = self.worker(batch_size=1)
        run_once = worker.run_once
        waiting = 0

        def run_once_and_count() -> Counter[Any]:
            nonlocal waiting
            counts = run_once()
            waiting += counts.total()
            if waiting >= delay_events:
                waiting = 0
                worker._deliveries._acknowledgement.trigger()
            return counts

        with (
            mock.patch.multiple(worker._acknowledgement_delay, _seconds=_HOUR, _max_waiting=math.inf),
            mock.patch.object(worker, "run_once", run_once_and_count),
        ):
            worker.run()

    def restart(self, *consumers: Consumer) -> None:
        """Run the relay and consumers until idle, with a new payment to show that they make progress."""
        self.pay(1, key=secrets.token_hex(4), job=job_consumer in consumers)
        self.relay()
        self.consume(*consumers)

    @property
    def has_orphans(self) -> bool:
        """Whether the servers still have connections from a dead process."""
        return self.proxy.has_orphans

    def close_orphans(self) -> None:
        """Close the connections of dead processes."""
        self.proxy.close_orphans()

    # --- time ---

    def pass_time(self) -> None:
        """Simulate an hour: claims, leases and checkpoints expire, and retries and delayed jobs become due."""
        age_redis(self.redis, _HOUR)
        self.db.execute("UPDATE public.message_failures SET next_attempt_at = next_attempt_at - interval '1 hour'")
        self.db.execute("UPDATE public.consumer_workers SET expires_at = expires_at - interval '1 hour'")

    def age(self) -> None:
        """Make the outbox contents one day older."""
        for column in (
            "payments SET paid_at = paid_at",
            "outbox SET created_at = created_at",
            "outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at",
        ):
            self.db.execute(f"UPDATE public.{column} - interval '1 day'")

    # --- inspection ---

    key, queue = f"{{{TOPIC}}}", f"{{{QUEUE_PREFIX}{QUEUE}}}"

    def entries(self) -> list[dict[str, str]]:
        """Return the stream's entries, oldest first."""
        return [{k.decode(): v.decode() for k, v in fields.items()} for _, fields in self.redis.xrange(self.key)]

    def groups(self) -> list[dict[str, Any]]:
        with suppress(redis.ResponseError):  # there is no stream
            return list(self.redis.xinfo_groups(self.key))
        return []


class _RelayUntilIdle(Relay):
    """A relay that stops after an idle iteration."""

    def run_once(self) -> Counts:
        counts = super().run_once()
        if not (counts.sealed or counts.published or counts.repaired or counts.behind or counts.standing_by):
            self.stop()
        return counts


class _WorkerUntilIdle(Worker):
    """A worker that stops after two idle iterations: one reads new deliveries, the other reclaims and retries."""

    _quiet = 0

    def run(self) -> None:
        # That thread's exchanges would race with the worker's, and so make the numbers of the points vary.
        with mock.patch.object(self._parts.peers, "start"):
            super().run()

    def run_once(self) -> Counter[Any]:
        # Poll in every iteration, so that the number of rounds in a backfill does not depend on timing.
        if self._fetcher._gaps._requests:
            self._fetcher._gaps.poll_soon()
        counts = super().run_once()
        self._quiet = 0 if counts else self._quiet + 1
        if self._quiet == 2:
            self.stop()
        return counts
