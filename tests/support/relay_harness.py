"""A harness that writes events, runs relays and reads the results.

`python -m tests.support.relay_harness` runs a relay that crashes after its first publish.
``consumer run tests.support.relay_harness:ledger`` runs a consumer that records each effect.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence, Set
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Self

import psycopg
import redis
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Consumer, Envelope, Order
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.envelope import QUEUE_PREFIX
from outbox.postgres import schema as schemas
from outbox.relay import Counts, Relay
from outbox.settings import RelaySettings
from outbox.transport import StreamTransport
from tests.proof import history
from tests.support import loop_clock
from tests.support.forkserver import ROOT, Child
from tests.support.routing import routed

TOPIC = "accounts"

#: The event type handled with `Order.LATEST`. Other types are unordered.
LATEST = "limited"

#: No unique constraint, so that duplicate effects are visible.
TABLES = """
    CREATE TABLE public.effects (
        number bigint GENERATED ALWAYS AS IDENTITY, event_id uuid, type text, key text, version bigint
    )
"""


def note(event: Envelope, session: Session) -> None:
    """Record an effect unconditionally, leaving deduplication and ordering to the consumer."""
    session.execute(
        text("INSERT INTO public.effects (event_id, type, key, version) VALUES (:id, :type, :key, :version)"),
        {"id": event.id, "type": event.type, "key": event.key, "version": event.version},
    )


ledger = Consumer("ledger", topics=[TOPIC])
ledger.on("credited", order=Order.ANY)(note)
ledger.on(LATEST, order=Order.LATEST)(note)

#: The equivalent consumer for jobs.
clerk = Consumer("ledger", queues=[TOPIC])
clerk.job("credited")(note)


def recorded(db: psycopg.Connection[Any]) -> set[history.Event]:
    """Return the events in the outbox."""
    rows = db.execute("SELECT event_id::text, type, key, version FROM public.outbox WHERE topic = %s", (TOPIC,))
    return {history.Event(*row) for row in rows}


def seen(fields: Mapping[bytes, bytes]) -> history.Event:
    """Parse a stream entry."""
    return history.Event(*(fields[name].decode() for name in (b"id", b"type", b"subject")), int(fields[b"version"]))


def history_of(
    db: psycopg.Connection[Any],
    committed: Set[history.Event],
    published: Collection[history.Event],
    doubtful: Set[history.Event] = frozenset(),
    consumer: str = "ledger",
) -> history.History:
    """Build a history from the given events and the consumer's tables."""
    known = {event.id: event for events in (published, committed, doubtful) for event in events}
    done = db.execute(
        "SELECT event_id::text FROM public.processed_messages WHERE consumer = %s AND outcome <> 'waiting'", (consumer,)
    )
    effects = db.execute("SELECT event_id::text, type, key, version FROM public.effects ORDER BY number")
    return history.History(
        committed,
        published,
        delivered=[known.get(name, history.Event(name, "unknown", "", 0)) for (name,) in done],
        applied=[history.Event(*row) for row in effects],
        latest={LATEST},
        doubtful=doubtful,
    )


class RelayHarness:
    """An outbox, a Redis prefix and their relays. Pass `client` if redis-py cannot parse `redis_url`."""

    topic, consumer = TOPIC, ("consumer", "run", "tests.support.relay_harness:ledger")

    def __init__(self, database_url: str, redis_url: str, prefix: str = "", *, client: Any = None) -> None:
        self.database_url, self.redis_url, self.prefix = database_url, redis_url, prefix
        self._stack = ExitStack()
        self.db = self.connect(autocommit=True)
        self.redis: Any = self._stack.enter_context(client or redis.Redis.from_url(redis_url))
        self.processes: list[subprocess.Popen[bytes]] = []
        self._version = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            if process.poll() is None:
                process.send_signal(signal.SIGCONT)
                process.kill()
            process.wait()
        self._stack.close()

    def restore(self, outbox: Self) -> None:
        """Create the tables as if restored from the first backup of another outbox."""
        schemas.upgrade(self.database_url, "outbox")
        opened = outbox.db.execute("SELECT opened_at FROM public.outbox_epoch WHERE epoch = 1").fetchone()
        self.db.execute("UPDATE public.outbox_epoch SET opened_at = %s", opened)

    # --- the producer ---

    def connect(self, **options: Any) -> psycopg.Connection[Any]:
        return self._stack.enter_context(psycopg.connect(self.database_url, **options))

    def event(self, **fields: Any) -> Event:
        self._version += 1
        defaults = {"topic": self.topic, "type": "credited", "key": "A", "version": self._version, "payload": {"n": 1}}
        return Event(**(defaults | fields))

    def write(self, number: int = 1, connection: psycopg.Connection[Any] | None = None, **fields: Any) -> list[str]:
        """Record events in the transaction of `connection`, or in a new one, and return their IDs."""
        events = [self.event(**fields) for _ in range(number)]
        if connection is None:
            with self.db.transaction():
                record(self.db, *events)
        else:
            record(connection, *events)
        return [str(event.id) for event in events]

    def fill(self, number: int, topic: str = TOPIC, keys: int = 20) -> None:
        """Insert many events with one statement."""
        self.db.execute(
            "INSERT INTO public.outbox (event_id, topic, type, key, version, data) "
            "SELECT gen_random_uuid(), %s, 'credited', 'k' || i %% %s, i, convert_to(repeat('x', 100), 'UTF8') "
            "FROM generate_series(1, %s) i",
            (topic, keys, number),
        )

    # --- relays ---

    def settings(self, **options: Any) -> RelaySettings:
        given = {"database_url": self.database_url, "redis_url": self.redis_url, "key_prefix": self.prefix}
        return RelaySettings(**(given | {"backoff_max_seconds": 0.2} | options))

    def relay(self, *, transport: Any = None, observer: Any = None, **options: Any) -> Relay:
        if isinstance(transport, StreamTransport):
            transport = routed(transport)
        made = Relay(self.settings(**options), transport=transport, observer=observer)
        self._stack.callback(made.close)
        return made

    def transport(self, redis_url: str | None = None, timeout_seconds: float = 30) -> StreamTransport:
        return StreamTransport.from_url(
            redis_url or self.redis_url, prefix=self.prefix, timeout_seconds=timeout_seconds
        )

    def start(
        self, *command: str, log: Path | None = None, root: Path = ROOT, **environment: str
    ) -> subprocess.Popen[bytes]:
        """Start a process (by default a relay) from the packages in `root`. It is killed when the harness exits."""
        process = Child(
            [sys.executable, "-m", *(command or ("outbox", "relay"))],
            packages=root,
            cwd=root,
            env=os.environ
            | {
                "DATABASE_URL": self.database_url,
                "REDIS_URL": self.redis_url,
                "OUTBOX_KEY_PREFIX": self.prefix,
                "OUTBOX_CHECK_SECONDS": "0.2",
                "OUTBOX_BACKOFF_MAX_SECONDS": "0.2",
            }
            | environment,
            stdout=log.open("ab") if log else subprocess.DEVNULL,
            stderr=subprocess.STDOUT if log else subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C reaches only the test process, which cleans up
        )
        self.processes.append(process)
        return process

    def relays_connected(self) -> int:
        row = self.db.execute(
            "SELECT count(*) FROM pg_stat_activity "
            "WHERE application_name = 'outbox relay' AND datname = current_database()"
        ).fetchone()
        return int(row[0]) if row else 0

    # --- results ---

    def key(self, stream: str = TOPIC) -> str:
        return f"{self.prefix}{{{stream}}}"

    def entries(self, stream: str = TOPIC) -> list[dict[str, str]]:
        """The stream's entries, oldest first; for topics with text payloads."""
        return [
            {name.decode(): value.decode() for name, value in fields.items()}
            for _, fields in self.redis.xrange(self.key(stream))
        ]

    def ids(self, stream: str = TOPIC) -> list[str]:
        return [fields[b"id"].decode() for _, fields in self.redis.xrange(self.key(stream))]

    def pending(self) -> int:
        """Count unacknowledged deliveries."""
        return int(self.redis.xpending(self.key(), ledger.name)["pending"])

    def length(self, stream: str = TOPIC) -> int:
        return int(self.redis.xlen(self.key(stream)))

    def outbox(self, stream: str = TOPIC) -> list[str]:
        """Return the outbox's event IDs in position order."""
        rows = self.db.execute("SELECT event_id::text FROM public.outbox WHERE topic = %s ORDER BY position", (stream,))
        return [row[0] for row in rows]

    def one(self, query: str, *parameters: Any) -> Any:
        row = self.db.execute(query, parameters).fetchone()
        return row[0] if row and len(row) == 1 else row

    def effects(self) -> Counter[str]:
        """Count the effects of unordered types by event ID. The table need not have a type column."""
        query = "SELECT event_id::text FROM public.effects e WHERE to_jsonb(e) ->> 'type' IS DISTINCT FROM %s"
        rows = self.db.execute(query, (LATEST,))
        return Counter(row[0] for row in rows)

    def violations(self, *streams: str) -> dict[str, str]:
        """Return the violated guarantees. Pass `streams` if the topic has lanes."""
        entries = [fields for stream in streams or (TOPIC,) for _, fields in self.redis.xrange(self.key(stream))]
        return history.violations(history_of(self.db, recorded(self.db), [*map(seen, entries)]))

    def consume(self) -> Counter[str]:
        """Run a real worker until nothing is left to read; returns the effects by event id."""
        self.make_tables()
        settings = ConsumerSettings(
            database_url=self.database_url, redis_url=self.redis_url, key_prefix=self.prefix, block_seconds=0.05
        )
        worker = Worker(ledger, settings)
        try:
            while worker.run_once():
                pass
        finally:
            worker.close()
        # No relay is running to tell a new consumer that it skips nothing.
        awaits_count = "DELETE FROM public.consumer_gaps WHERE state = 'skipped' AND cause = 'unverified'"
        if self.db.execute(awaits_count).rowcount:
            return self.consume()
        assert self.pending() == 0
        return self.effects()

    def dead(self) -> int:
        """Count dead letters."""
        return int(self.one("SELECT count(*) FROM public.dead_letters"))

    def make_tables(self) -> None:
        if not self.one("SELECT to_regclass('public.effects') IS NOT NULL"):
            self.db.execute(TABLES)


class QueueBench(RelayHarness):
    """A harness for jobs."""

    topic, consumer = f"{QUEUE_PREFIX}{TOPIC}", ("consumer", "run", "tests.support.relay_harness:clerk")

    def ids(self, stream: str = topic) -> list[str]:
        return [key.decode().rpartition(":")[2] for key in self.redis.scan_iter(f"{self.key(stream)}:job:*")]

    def pending(self) -> int:
        return int(self.redis.zcard(f"{self.key(self.topic)}:batches"))


def drain(relay: Relay) -> Counts:
    """Run iterations until one is idle, and return the totals.

    Each begins 2 ms after the last, so that tasks with an interval of 1 ms run every time and the others rarely do.
    """
    total = Counts()
    while True:
        loop_clock.advance(0.002)
        counts = relay.run_once()
        for name in ("sealed", "published", "repaired"):
            setattr(total, name, getattr(total, name) + getattr(counts, name))
        total.behind, total.standing_by = counts.behind, counts.standing_by
        if (
            not counts.sealed and not counts.repaired and not counts.standing_by
        ):  # a killed relay's last seal may come late
            return total


def version_order(entries: Sequence[dict[str, str]]) -> dict[str, list[int]]:
    """Return each key's versions in stream order, ignoring duplicates."""
    seen: set[str] = set()
    versions: dict[str, list[int]] = {}
    for fields in entries:
        if fields["id"] not in seen:
            seen.add(fields["id"])
            versions.setdefault(fields["subject"], []).append(int(fields["version"]))
    return versions


class DiesAfterPublish(StreamTransport):
    """Exits the process after Redis accepts a batch, before the relay sees the reply."""

    def publish(self, parts: Sequence[Any]) -> Any:
        super().publish(parts)
        os._exit(9)


def main() -> None:
    settings = RelaySettings()
    address = settings.redis_url.get_secret_value()
    Relay(settings, transport=routed(DiesAfterPublish.from_url(address, prefix=settings.key_prefix))).run()


if __name__ == "__main__":
    main()
