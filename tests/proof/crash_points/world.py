"""A small service, its relay and its consumers, with a database and a Redis of their own; and what must be true of them."""

from __future__ import annotations

import math
import secrets
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any, ClassVar, Self

import psycopg
import redis
from psycopg import sql
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order, Retry
from consumer.processing import runner
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from consumer.worker.shared_state import CrashRecord, WorkerState, allocate_states
from outbox import Event, Job, record
from outbox.embedded import PostgresServer
from outbox.envelope import QUEUE_PREFIX
from outbox.postgres import schema as schemas
from outbox.relay import Counts, Relay
from outbox.settings import RelaySettings
from tests.proof.crash_points.wire import Ended, Fate, Wires
from tests.support.bouncer import Bouncer
from tests.support.proxy import port_of
from tests.support.relay_harness import version_order
from tests.support.wal import wal_writer_suspended

TOPIC, QUEUE = "accounts", "letters"
#: Nothing but what is at hand is due within a run, so that each one has the same exchanges.
_NEVER = 60.0
#: What is saved at the beginning of a run is younger at its end, and what `World.age` has changed is older.
_HOUR = 3600
#: A handler that has failed so often is not called again.
_ATTEMPTS = 2

#: `payments` is what the service writes, `effects` what handlers do. That nothing there is unique shows what is done twice.
TABLES = """
    CREATE TABLE public.payments (event_id uuid, key text, version bigint, fails int, paid_at timestamptz DEFAULT now());
    CREATE TABLE public.effects (event_id uuid, key text, version bigint);
    CREATE TABLE public.limits (key text PRIMARY KEY, version bigint);
    CREATE TABLE public.mended (at timestamptz DEFAULT now())
"""


def credit(event: Envelope, session: Session) -> None:
    """Do what is to be done once. It fails as often as the event says, unless somebody has mended it."""
    row = {"id": event.id, "key": event.key, "version": event.version}
    session.execute(text("INSERT INTO public.effects VALUES (:id, :key, :version)"), row)
    if fails := event.payload["fails"]:
        # The handler's own transaction has already deleted this row, so read it on another connection.
        failed = World.current.one("SELECT attempts FROM public.message_failures WHERE event_id = %s", event.id) or 0
        if failed < fails and not session.scalar(text("SELECT count(*) FROM public.mended")):
            raise ValueError("the handler is broken")


def limit(event: Envelope, session: Session) -> None:
    """Set, without looking at what is there: the order is the consumer's to keep."""
    statement = (
        "INSERT INTO public.limits VALUES (:key, :version) ON CONFLICT (key) DO UPDATE SET version = excluded.version"
    )
    session.execute(text(statement), {"key": event.key, "version": event.version})


ledger = Consumer("ledger", topics=[TOPIC], retry=Retry(_ATTEMPTS))
ledger.on("paid")(credit)
ledger.on("limited", order=Order.LATEST)(limit)

clerk = Consumer("clerk", queues=[QUEUE], retry=Retry(_ATTEMPTS))
clerk.job("paid")(credit)


class World:
    """One database, and one Redis that is ours alone.

    Args:
        server: a PostgreSQL server that may be killed.
        redis_url: of a server that is emptied again and again.

    Attributes:
        note: where a consumer's process may say what it is at, so that another one can read it.
        current: in a child process, the world that started it.
    """

    current: ClassVar[World]

    def __init__(self, server: PostgresServer, redis_url: str) -> None:
        self._postgres, self._server = server, server.url
        self._bouncer: Bouncer | None = None
        self._ports = {"PostgreSQL": port_of(server.url), "Redis": port_of(redis_url)}
        self.wires, self._wired = Wires(self._ports, self._crash), False
        self.redis: Any = redis.Redis.from_url(redis_url)
        (self.note,) = allocate_states(1)
        self._admin = psycopg.connect(server.url, autocommit=True)
        self._saved: dict[str, dict[bytes, bytes]] = {}
        self._made: set[str] = set()
        self._name = f"crash_{secrets.token_hex(4)}"
        self._database: psycopg.Connection[Any] | None = None

    def close(self) -> None:
        self.leave()
        for name in list(self._made):
            self._drop(name)
        self._admin.close()
        self.redis.close()
        self.wires.close()
        self.set_pooled(False)

    def set_pooled(self, pooled: bool) -> None:
        """Connect later processes through a new PgBouncer, or directly."""
        if self._bouncer:
            self._bouncer.close()
        self._bouncer = Bouncer(self._server).start() if pooled else None
        self._ports["PostgreSQL"] = port_of((self._bouncer or self._postgres).url)

    def _crash(self) -> None:
        self._admin.close()
        self._postgres.kill()
        self._postgres.start()
        self._admin = psycopg.connect(self._server, autocommit=True)

    # --- how it stands: a new one each time, or as it was saved ---

    def open(self) -> None:
        """Save the states that scenarios begin with: ``empty``, without our tables; ``new``; ``ready``, where all has run before."""
        self.redis.flushall()
        self._clone(self._name, "template0")
        self.db.execute(TABLES)
        self.save("empty")
        # In this process, whose children then begin with what Python has learned by it.
        self.migrate()
        self.save("new")
        self.restart(ledger, clerk)
        self.begin("new")
        self.relay()
        self.consume(ledger, clerk)
        self.save("ready")

    def begin(self, saved: str) -> None:
        """Everything as it was when it was saved under that name."""
        self.leave()
        self._drop(self._name)
        self._clone(self._name, f"{self._name}_{saved}")
        self.redis.flushall()
        self.redis.script_flush()
        with self.redis.pipeline(transaction=False) as pipeline:
            for key, value in self._saved[saved].items():
                pipeline.restore(key, 0, value)
            pipeline.execute()

    def has(self, name: str) -> bool:
        """Whether something is saved under that name."""
        return name in self._saved

    def save(self, name: str) -> None:
        """Keep everything as it is now."""
        self.leave()
        self._drop(f"{self._name}_{name}")
        self._clone(f"{self._name}_{name}", self._name)
        keys = self.redis.keys()
        with self.redis.pipeline(transaction=False) as pipeline:
            for key in keys:
                pipeline.dump(key)
            self._saved[name] = dict(zip(keys, pipeline.execute(), strict=True))

    def leave(self) -> None:
        """Close our own connection to the database."""
        if self._database is not None:
            self._database.close()
        self._database = None

    def _clone(self, name: str, template: str) -> None:
        statement = "CREATE DATABASE {} TEMPLATE {} STRATEGY FILE_COPY"
        self._admin.execute(sql.SQL(statement).format(sql.Identifier(name), sql.Identifier(template)))
        self._made.add(name)

    def _drop(self, name: str) -> None:
        self._admin.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))
        self._made.discard(name)

    @property
    def db(self) -> psycopg.Connection[Any]:
        """To look at the database, past the wires."""
        if self._database is None:
            self._database = psycopg.connect(self._server, dbname=self._name, autocommit=True)
        return self._database

    def one(self, query: str, *parameters: Any) -> Any:
        row = self.db.execute(query, parameters).fetchone()
        return row[0] if row else None

    # --- what runs in processes of their own, by the wires ---

    @property
    def addresses(self) -> dict[str, str]:
        ports = self.wires.ports if self._wired else self._ports
        return {
            "database_url": f"postgresql://postgres@127.0.0.1:{ports['PostgreSQL']}/{self._name}?sslmode=disable&gssencmode=disable",
            "redis_url": f"redis://127.0.0.1:{ports['Redis']}/0",
        }

    def run(self, work: Callable[[Self], object], number: int = 0, fate: Fate = Fate.KILLED) -> Ended:
        """See `Wires.run`; `work` gets this world."""

        def wired() -> None:
            self._wired, World.current = True, self
            runner._FLUSH_SECONDS = math.inf  # the exchanges must not depend on machine load
            work(self)

        self.leave()
        with wal_writer_suspended(self._postgres) if fate is Fate.CRASH else nullcontext():
            return self.wires.run(wired, number, fate)

    def pay(self, *versions: int, key: str = "A", fails: int = 0, job: bool = False, **fields: Any) -> None:
        """A transaction of the service with a payment of each version and its event, or job; and one event with a new limit.

        Args:
            fails: so often its handler does.
        """
        given = {"type": "paid", "key": key, "payload": {"fails": fails}} | fields
        where = {"queue": QUEUE} if job else {"topic": TOPIC}
        events = [(Job if job else Event)(**where, version=version, **given) for version in versions]
        with psycopg.connect(self.addresses["database_url"]) as connection:
            for event in events:
                row = event.id, key, event.version, fails
                connection.execute("INSERT INTO public.payments VALUES (%s, %s, %s, %s)", row)
            limited = [] if job else [Event(topic=TOPIC, type="limited", key=key, version=versions[-1], payload={})]
            record(connection, *events, *limited)

    def migrate(self) -> None:
        """Make the tables of both sides."""
        for branch in ("outbox", "consumer"):
            schemas.upgrade(self.addresses["database_url"], branch)  # type: ignore[arg-type]

    def relay(self, **options: Any) -> None:
        """Run a relay, until it finds nothing to do."""
        settings = {
            "check_seconds": _NEVER, "trim_seconds": _NEVER, "backoff_max_seconds": 0.01, "partition_rows": 1000,
            "partitions_ahead": 1, "retention_seconds": _HOUR, "stream_keep_seconds": _HOUR,
        }  # fmt: skip
        _RelayUntilQuiet(RelaySettings(**(settings | self.addresses | options))).run()

    def worker(
        self,
        consumer: Consumer = ledger,
        *,
        note: WorkerState | None = None,
        wills: Sequence[CrashRecord] = (),
        **options: Any,
    ) -> Worker:
        """A process of a consumer, which runs until it finds nothing to do."""
        settings = {
            "check_seconds": 1.0 if self.haunted else _NEVER,
            "block_seconds": 0.001,
            "backoff_max_seconds": 0.01,
        }
        settings |= {"claim_seconds": 1.0 if self.haunted else _NEVER, "ledger_partitions_ahead": 1}
        return _WorkerUntilQuiet(
            consumer, ConsumerSettings(**(settings | self.addresses | options)), note=note, wills=wills
        )

    def consume(self, *consumers: Consumer, **options: Any) -> None:
        """Run each consumer, until it finds nothing to do."""
        for consumer in consumers or (ledger,):
            self.worker(consumer, **options).run()

    def restart(self, *consumers: Consumer) -> None:
        """Everything that a crash may have ended, until it finds nothing to do. That it works is seen by another payment."""
        self.pay(1, key=secrets.token_hex(4), job=clerk in consumers)
        self.relay()
        self.consume(*consumers)

    @property
    def haunted(self) -> bool:
        """Whether the servers still have connections of a process that is dead."""
        return self.wires.haunted

    def bury(self) -> None:
        """Let them know."""
        self.wires.bury()

    # --- time ---

    def pass_time(self) -> None:
        """An hour goes by: claims of the dead end, and what waits is due."""
        for group in self._groups():
            name = group["name"]
            for entry in self.redis.xpending_range(self.key, name, "-", "+", 1000):
                self.redis.xclaim(
                    self.key, name, entry["consumer"], 0, [entry["message_id"]], idle=3_600_000, justid=True
                )
        for waiting in ("claims", "delayed"):
            for job, when in self.redis.zrange(f"{self.queue}:{waiting}", 0, -1, withscores=True):
                self.redis.zadd(f"{self.queue}:{waiting}", {job: when - 3_600_000})
        self.db.execute("UPDATE public.message_failures SET next_attempt_at = next_attempt_at - interval '1 hour'")

    def age(self) -> None:
        """A day goes by for all that the outbox has."""
        for column in (
            "payments SET paid_at = paid_at",
            "outbox SET created_at = created_at",
            "outbox_batch SET sealed_by = pg_current_xact_id(), sealed_at = sealed_at",
        ):
            self.db.execute(f"UPDATE public.{column} - interval '1 day'")

    # --- what is there ---

    key, queue = f"{{{TOPIC}}}", f"{{{QUEUE_PREFIX}{QUEUE}}}"

    def entries(self) -> list[dict[str, str]]:
        """Of the stream, oldest first."""
        return [{k.decode(): v.decode() for k, v in fields.items()} for _, fields in self.redis.xrange(self.key)]

    def _groups(self) -> list[dict[str, Any]]:
        with suppress(redis.ResponseError):  # there is no stream
            return list(self.redis.xinfo_groups(self.key))
        return []

    def shape(self) -> list[tuple[Any, ...]]:
        """The columns of all tables that are no partitions, and their indexes."""
        return self.db.execute("""
            SELECT c.relname, c.relkind, a.attname, a.atttypid::regtype::text, a.attnotnull
            FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
            WHERE c.relnamespace = 'public'::regnamespace AND NOT c.relispartition AND a.attnum > 0 ORDER BY 1, a.attnum
        """).fetchall()

    def unsettled(self) -> list[str]:
        """What is still to be done by somebody."""
        found = [f"{g['name'].decode()}: {g['pending']} deliveries are pending" for g in self._groups() if g["pending"]]
        if waiting := self.one("SELECT count(*) FROM public.message_failures"):
            found.append(f"{waiting} events wait in message_failures")
        if jobs := self.redis.zcard(f"{self.queue}:batches"):
            found.append(f"{jobs} jobs are outstanding")
        return found

    def violations(self, whole: bool = True) -> list[str]:
        """What is not as it must be once everything is quiet.

        Args:
            whole: nothing was lost or trimmed, so that every event is in the stream, and once.
        """
        found = self.unsettled()
        rows = self.db.execute("""
            SELECT event_id::text, key, version, fails, paid_at > now() - interval '1 hour' FROM public.payments
        """).fetchall()
        mended = self.one("SELECT count(*) FROM public.mended")
        paid = Counter(row[:3] for row in rows)
        young = Counter(row[:3] for row in rows if row[4])
        bad = Counter(row[:3] for row in rows if row[3] >= _ATTEMPTS and not mended)
        events = self._count("outbox WHERE type = 'paid'")
        for what, here, there in (
            ("payments without an event", young, events),
            ("events without a payment, or old ones", events, young),
            ("payments without their effect", paid - bad, self._count("effects")),
            ("effects too many", self._count("effects"), paid - bad),
            ("dead letters lost", bad, self._count("dead_letters")),
            ("dead letters too many", self._count("dead_letters"), bad),
        ):
            if missing := here - there:
                found.append(f"{what}: {_shown(missing)}")
        limits = self._count("limits", "key, max(version)", "GROUP BY key")
        latest = self._count(
            "payments",
            "key, max(version)",
            "WHERE event_id NOT IN (SELECT event_id FROM public.outbox WHERE topic LIKE 'queue/%') GROUP BY key",
        )
        if limits != latest:
            found.append(f"limits are {sorted(limits - latest)}, and ought to be {sorted(latest - limits)}")
        entries = self.entries()
        published = Counter(fields["id"] for fields in entries)
        recorded = Counter(
            row[0] for row in self.db.execute("SELECT event_id::text FROM public.outbox WHERE topic = %s", (TOPIC,))
        )
        if whole and published != recorded:
            lost, twice = recorded - published, published - recorded
            found.append(f"{lost.total()} events are missing in the stream, and {twice.total()} too many are there")
        for kind in ("paid", "limited"):
            for key, versions in version_order([fields for fields in entries if fields["type"] == kind]).items():
                if versions != sorted(versions):
                    found.append(f"key {key} is published in the order {versions}")
        return found

    def _count(self, table: str, columns: str = "event_id::text, key, version", more: str = "") -> Counter[Any]:
        return Counter(self.db.execute(f"SELECT {columns} FROM public.{table} {more}").fetchall())  # noqa: S608 - all of it is ours


def _shown(some: Counter[tuple[str, str, int]]) -> str:
    return ", ".join(f"{key} version {version} ({times})" for (_, key, version), times in sorted(some.items())[:5])


class _RelayUntilQuiet(Relay):
    """The relay as it runs, which stops when a round did nothing."""

    def run_once(self) -> Counts:
        counts = super().run_once()
        if not (counts.sealed or counts.published or counts.repaired or counts.behind or counts.standing_by):
            self.stop()
        return counts


class _WorkerUntilQuiet(Worker):
    """A consumer's process as it runs, which stops when two rounds did nothing: one looks at what is new, one at what is left."""

    _quiet = 0

    def run_once(self) -> Counter[Any]:
        counts = super().run_once()
        self._quiet = 0 if counts else self._quiet + 1
        if self._quiet == 2:
            self.stop()
        return counts
