"""Several outboxes that publish to one topic, and a consumer with its own database."""

from __future__ import annotations

from consumer import Consumer, Order, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness, drain, note
from tests.support.restores import TAKEOVER, Database
from tests.support.waiting import eventually


class Shard(RelayHarness):
    """An outbox, with a relay from `resume` until `stop`."""

    running = None

    def resume(self, **settings):
        self.given = getattr(self, "given", {}) | settings
        self.running = self.relay(**{"check_seconds": 0.01, "trim_seconds": 0.01} | self.given)
        drain(self.running)

    def stop(self):
        self.running.close()
        self.running = None
        query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = %s"
        eventually(lambda: not self.one(query, "outbox relay"))

    def unacknowledged(self):
        return self.one("SELECT count(*) FROM outbox_stream JOIN outbox_group USING (stream) WHERE seq > acked")


class Shards:
    """Drives the relays and workers in the calling thread.

    Attributes:
        origins: The value of `event.outbox` that the handler saw, by event ID.
        failing: The IDs of the events whose handler raises.
    """

    def __init__(self, stack, other_databases, redis_url, prefix):
        self._stack, self._new_url, self._redis_url, self.prefix = stack, other_databases, redis_url, prefix
        self.all, self.ids, self.origins, self.failing = [], [], {}, set()
        self.own = self.database()

    def database(self, url=None):
        return Database(url or self._new_url(), self._stack)

    def add(self, name, *, start=True, **settings):
        shard = self._stack.enter_context(Shard(self._new_url(), self._redis_url, self.prefix))
        self.all.append(shard)
        self.redis = shard.redis
        if start:
            shard.resume(name=name, **settings)
        return shard

    def publish(self, shard, number=2, **fields):
        ids = shard.write(number, **fields)
        self.ids += ids
        if shard.running:
            drain(shard.running)
        return ids

    def worker(self, name="ledger", database=None, order=Order.ANY, start=None, **settings):
        def handle(event, session):
            self.origins[str(event.id)] = event.outbox
            if str(event.id) in self.failing:
                raise RuntimeError("not yet")
            note(event, session)

        consumer = Consumer(name, topics=[TOPIC], start=start, retry=Retry(attempts=1000))
        consumer.on("credited", order=order)(handle)
        urls = {"database_url": (database or self.own).url, "redis_url": self._redis_url, "key_prefix": self.prefix}
        given = urls | {"takeover_seconds": TAKEOVER, "block_seconds": 0.001, "check_seconds": 0.05} | settings
        worker = Worker(consumer, ConsumerSettings(**given))
        self._stack.callback(worker.close)
        return worker

    def run(self, *workers, until):
        def step():
            for shard in self.all:
                if shard.running:
                    shard.running.run_once()
            for worker in workers:
                worker.run_once()
            return until()

        eventually(step)

    def apply(self, *workers, database=None):
        """Run until every event so far is applied exactly once, and the running relays have recorded that."""
        effects = (database or self.own).effects
        self.run(*workers, until=lambda: set(effects()) >= set(self.ids))
        assert effects() == sorted(self.ids)

    def settle(self, worker):
        self.apply(worker)
        known = "SELECT count(*) FROM outbox_group"
        running = [shard for shard in self.all if shard.running]
        self.run(worker, until=lambda: all(each.one(known) and not each.unacknowledged() for each in running))

    def later(self, worker, seconds):
        loop_clock.advance(seconds)
        worker.run_once()

    def flush(self):
        self.redis.delete(*self.redis.scan_iter(f"{self.prefix}*"))

    def known(self):
        return dict(self.own.db.execute("SELECT outbox, retired FROM consumer_outboxes").fetchall())
