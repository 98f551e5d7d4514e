"""Consumer databases that tests back up, restore and copy, with an outbox and its relay."""

from __future__ import annotations

import psycopg
import pytest

from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, record
from outbox.errors import StaleConsumer
from tests.support import loop_clock
from tests.support.relay_harness import TABLES, TOPIC, RelayHarness, drain, ledger
from tests.support.waiting import eventually

#: Long enough that no checkpoint becomes inactive by itself. Tests call `Scene.age` instead.
TAKEOVER = 600
RESTORED = (
    "effects",
    "processed_messages",
    "consumer_checkpoints",
    "consumer_positions",
    "consumer_gaps",
    "consumer_outboxes",
)


class Database:
    """A consumer's own database."""

    def __init__(self, url, stack):
        self.url, self.db = url, stack.enter_context(psycopg.connect(url, autocommit=True))
        self.db.execute(TABLES)

    def backup(self):
        dumps = {}
        for table in RESTORED:
            with self.db.cursor().copy(f"COPY (SELECT * FROM {table}) TO STDOUT") as copy:  # noqa: S608 - constant
                dumps[table] = b"".join(copy)
        return dumps

    def restore(self, dumps):
        for table, data in dumps.items():
            self.db.execute(f"DELETE FROM {table}")  # noqa: S608 - constant
            with self.db.cursor().copy(f"COPY {table} FROM STDIN") as copy:
                copy.write(data)
        self.db.execute("ALTER TABLE effects ALTER number RESTART 1000000")

    def effects(self):
        return sorted(row[0] for row in self.db.execute("SELECT event_id::text FROM effects"))

    def gaps(self):
        return [row[0] for row in self.db.execute("SELECT cause FROM consumer_gaps")]


class Scene:
    """An outbox with its relay, and any number of consumer databases."""

    def __init__(self, stack, database_url, redis_url, prefix, other_databases, consumer=ledger):
        self._stack, self._new_url, self.consumer = stack, other_databases, consumer
        self.outbox = stack.enter_context(RelayHarness(database_url, redis_url, prefix))
        self.relay, self.redis = self.outbox.relay(check_seconds=0.01, trim_seconds=0.01), self.outbox.redis
        self.stream = f"queue/{TOPIC}" if consumer.has_queues else TOPIC
        self.key = f"{prefix}{{{self.stream}}}:checkpoints:ledger"
        self.production, self.ids = self.database(), []

    def database(self, backup=None):
        database = Database(self._new_url(), self._stack)
        if backup:
            database.restore(backup)
        return database

    def worker(self, database=None, consumer=None, observer=None, **settings):
        given = {
            "database_url": (database or self.production).url,
            "redis_url": self.outbox.redis_url,
            "key_prefix": self.outbox.prefix,
            "takeover_seconds": TAKEOVER,
            "block_seconds": 0.001,
        }
        worker = Worker(consumer or self.consumer, ConsumerSettings(**given | settings), observer=observer)
        self._stack.callback(worker.close)
        return worker

    def publish(self, number):
        if self.consumer.has_queues:
            jobs = [Job(queue=TOPIC, type="credited", payload={}) for _ in range(number)]
            with self.outbox.db.transaction():
                record(self.outbox.db, *jobs)
            self.ids += [str(job.id) for job in jobs]
        else:
            self.ids += self.outbox.write(number)
        loop_clock.advance(0.01)  # the relay's checks are due
        drain(self.relay)

    def apply(self, worker, number, database=None):
        """Publish events, and run until the database has applied every event so far exactly once."""
        self.publish(number)

        def is_complete():
            self.relay.run_once()
            worker.run_once()
            return set((database or self.production).effects()) >= set(self.ids)

        eventually(is_complete)
        assert (database or self.production).effects() == sorted(self.ids)

    def writers(self):
        return {
            name: value for name, value in self.redis.hgetall(self.key).items() if name not in (b"verified", b"changed")
        }

    def age(self, seconds=TAKEOVER + 1):
        """Make every checkpoint in Redis older."""
        for key in self.redis.scan_iter(f"{self.outbox.prefix}*:checkpoints:ledger"):
            for name, value in self.redis.hgetall(key).items():
                if name not in (b"verified", b"changed"):
                    seq, joined, seen = map(int, value.split(b":"))
                    self.redis.hset(key, name, f"{seq}:{joined - seconds * 1000}:{max(0, seen - seconds * 1000)}")


def check(worker, takeover_seconds=TAKEOVER):
    """Run the periodic check now, including the update of the positions."""
    loop_clock.advance(takeover_seconds)
    return worker.run_once()


def refusal(worker):
    with pytest.raises(StaleConsumer) as raised:
        check(worker)
    return raised.value


def actions(caplog):
    return {getattr(each, "action", None) for each in caplog.records if each.levelname in ("WARNING", "ERROR")}


def back_up_then_apply(scene, worker):
    """Return a backup that lacks three acknowledged events."""
    scene.apply(worker, 2)
    check(worker)
    backup = scene.production.backup()
    scene.apply(worker, 3)
    return backup
