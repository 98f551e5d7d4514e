"""Consumers with a database each that join and leave one topic. They run in the test's thread."""

from functools import cached_property

import pytest

from consumer import Consumer
from consumer.ledger.gaps import list_gaps
from consumer.ledger.operator.gap_reports import summarize_gap
from consumer.worker.restores import gaps as gap_tracking
from tests.support.relay_harness import TOPIC, drain
from tests.support.waiting import eventually


class Services:
    """The consumer ``ledger``, whose effects the tests check, and another team's consumer ``other``."""

    def __init__(self, scene):
        self.scene = scene
        self.outbox = scene.outbox
        self.database = scene.production
        self.relay = scene.relay
        self.workers = []
        self.restart_relay()

    @cached_property
    def _other_database(self):
        return self.scene.database()

    def restart_relay(self, **options):
        self.relay.close()
        self.relay = self.outbox.relay(check_seconds=0.01, trim_seconds=0.01, stream_keep_seconds=0, **options)

    def start(self, consumer, database=None, **settings):
        worker = self.scene.worker(database, consumer, **settings)
        self.workers.append(worker)
        worker.run_once()
        return worker

    def start_other(self, topics=(TOPIC,)):
        other = Consumer("other", topics=topics)
        other.ignore("credited")
        return self.start(other, self._other_database)

    def stop(self, worker):
        self.workers.remove(worker)
        worker.close()

    def flush(self):
        self.outbox.redis.delete(*self.outbox.redis.scan_iter(f"{self.outbox.prefix}*"))

    def snapshot(self):
        redis = self.outbox.redis
        return {key: redis.dump(key) for key in redis.scan_iter(f"{self.outbox.prefix}*")}

    def revert(self, snapshot):
        """Imitate a restart of Redis from a snapshot, after which no worker has verified the checkpoints."""
        self.flush()
        for key, value in snapshot.items():
            self.outbox.redis.restore(key, 0, value)
            if b":checkpoints:" in key:
                self.outbox.redis.hdel(key, "verified")

    def run_relay_until(self, condition):
        self.run_until(condition, workers=[])

    def run_until(self, condition, workers=None):
        def step():
            for process in (self.relay, *(self.workers if workers is None else workers)):
                process.run_once()
            return condition()

        eventually(step, 60)

    def settle(self):
        """Run until the running consumers have finished every event and gap. Return the effects of ``ledger``."""
        drain(self.relay)
        self.run_until(self._is_settled)
        return self.database.effects()

    def conditions(self):
        summaries = map(summarize_gap, list_gaps(self.database.db, "public"))
        return [summary.condition for summary in summaries if summary]

    def _is_settled(self):
        newest = dict(self.outbox.db.execute("SELECT stream, max(seq) FROM outbox_stream GROUP BY stream").fetchall())
        for worker in self.workers:
            name = worker._consumer.name
            for stream in newest.keys() & worker._consumer.topics:
                stored = "SELECT max(acked) FROM outbox_group WHERE stream = %s AND name = %s"
                in_redis = {group.name: group.acked for group in worker._transport.inspect(stream).groups}
                if not in_redis.get(name) == self.outbox.one(stored, stream, name) == newest[stream]:
                    return False
        return all(gap.state != "pending" for gap in list_gaps(self.database.db, "public"))


@pytest.fixture
def services(scenes, monkeypatch):
    for name, value in (("_IDLE_SECONDS", 0.0), ("_BUSY_SECONDS", 0.0), ("_RESEND_SECONDS", 0.05)):
        monkeypatch.setattr(gap_tracking, name, value)
    return Services(scenes())
