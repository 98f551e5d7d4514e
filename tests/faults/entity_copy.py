"""Two services with separate databases: a shop that changes products, and a catalog that copies them."""

import json
import random
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import count

import psycopg
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from consumer import Consumer, Order, Retry
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Event, record
from outbox.telemetry import Outcomes
from tests.support.relay_harness import drain
from tests.support.waiting import eventually

TOPIC = "products"
LANES = f"{TOPIC}=3"
CREATED = "product.created"
UPDATED = "product.updated"
DELETED = "product.deleted"
#: Takes a version, but changes nothing that the catalog copies.
AUDITED = "product.audited"

#: Few products exist at once, so that a retry is usually overtaken by a later event of its key.
MAX_PRODUCTS = 8


class Base(DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "products"

    id: Mapped[str] = mapped_column(primary_key=True)
    price: Mapped[int]
    version: Mapped[int]


def open_sessions(url, stack):
    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"))
    stack.callback(engine.dispose)
    return sessionmaker(engine)


class Shop:
    """The producer and its relay. The seed determines the changes, and how often the handler of each one fails."""

    def __init__(self, harness, stack, seed, log):
        self.harness = harness
        self.relay = harness.relay(lanes=LANES, check_seconds=0.05)
        self.reused_keys = set()
        self._log = log
        self._random = random.Random(seed)
        self._numbers = count(1)  # no price repeats, so an outdated row never equals the current one
        self._deleted_keys = []
        self._clock_offset_ms = 0
        self._sessions = open_sessions(harness.database_url, stack)
        with self._sessions.begin() as session:
            Base.metadata.create_all(session.connection())

    def change_products(self, changes, *, failures=True, reuse_keys=False):
        """Commit each change in its own transaction, and then publish them all."""
        for _ in range(changes):
            with self._sessions.begin() as session:
                event_type, product = self._change_one(session, reuse_keys)
                payload = {"price": product.price, "failures": 0}
                if failures:
                    payload["failures"] = self._random.choice((0, 0, 0, 0, 1, 2))
                event = Event(topic=TOPIC, type=event_type, key=product.id, version=product.version, payload=payload)
                event_id = uuid.UUID(int=event.id.int + (self._clock_offset_ms << 80))
                record(session, replace(event, id=event_id))
        drain(self.relay)

    def _change_one(self, session, reuse_keys):
        keys = sorted(self.prices())
        if self._random.randrange(MAX_PRODUCTS) >= len(keys):
            product = Product(id=self._free_key(reuse_keys), price=next(self._numbers), version=1)
            session.add(product)
            return CREATED, product

        product = session.get(Product, self._random.choice(keys), with_for_update=True)
        product.version += 1
        event_type = self._random.choice((UPDATED, UPDATED, AUDITED, DELETED))
        if event_type == UPDATED:
            product.price = next(self._numbers)
        elif event_type == DELETED:
            session.delete(product)
            self._deleted_keys.append(product.id)
        return event_type, product

    def _free_key(self, reuse_keys):
        if reuse_keys and self._deleted_keys and self._random.random() < 0.6:
            key = self._deleted_keys.pop()
            self.reused_keys.add(key)
            self._clock_offset_ms += 6000  # within 5 s, a reuse beside a Redis flush can pass for clock skew
            return key
        return f"p{next(self._numbers)}"

    def prices(self):
        return dict(self.harness.db.execute("SELECT id, price FROM products").fetchall())

    def copied_event_ids(self):
        return {row[0] for row in self.harness.db.execute("SELECT event_id FROM outbox WHERE type <> %s", (AUDITED,))}

    def replay(self, *options):
        self._run("replay", "--topic", TOPIC, "--yes", *options)

    def problems(self):
        """Return the problems of `outbox status` by code. The command cannot read the catalog's database."""
        return {problem["code"]: problem for problem in json.loads(self._run("status", "--json"))["problems"]}

    def _run(self, *arguments):
        self._log.write_text("")
        process = self.harness.start("outbox", *arguments, log=self._log, OUTBOX_LANES=LANES)
        assert process.wait(60) == 0, self._log.read_text()
        return self._log.read_text()


def catalog_consumer(form, sessions):
    """Build a consumer whose handlers write unconditionally, so that only its order keeps the copy right."""
    retry = Retry(attempts=20, first_seconds=0.02, longest_seconds=0.05)
    consumer = Consumer("catalog", topics=[TOPIC], database=sessions, start="earliest", retry=retry)

    def copy(event):
        statement = "INSERT INTO listings VALUES (:id, :price) ON CONFLICT (id) DO UPDATE SET price = excluded.price"
        if event.type == DELETED:
            statement = "DELETE FROM listings WHERE id = :id"
        with sessions.begin() as session:
            session.execute(text(statement), {"id": event.key, "price": event.payload["price"]})
        if event.attempt <= event.payload["failures"]:
            raise RuntimeError("a temporary failure")

    def copy_all(events):
        for event in events:
            copy(event)

    for event_type in (CREATED, UPDATED, DELETED):
        if form == "key":
            consumer.on(event_type, order=Order.KEY)(copy)
        elif form == "next":
            consumer.on(event_type, order=Order.NEXT)(copy)
        elif form == "latest" or (form == "latest_mixed" and event_type == DELETED):
            consumer.on(event_type, order=Order.LATEST, across_types=True)(copy)
        else:
            consumer.on_batch(event_type, order=Order.LATEST, across_types=True)(copy_all)

    if form == "next":
        consumer.ignore(AUDITED, order=Order.NEXT)
    else:
        consumer.ignore(AUDITED)
    return consumer


class Catalog:
    """The consumer. It is connected to its database only while it runs, so that a test can clone the database."""

    def __init__(self, shop, form, database_url):
        self.database_url = database_url
        self.db = None
        self.measurements = []
        self._shop = shop
        self._form = form
        self._runs = []
        with psycopg.connect(database_url) as connection:
            connection.execute("CREATE TABLE listings (id text PRIMARY KEY, price int NOT NULL)")

    @contextmanager
    def running(self):
        """Run two serial workers and a concurrent one."""
        with ExitStack() as stack:
            self.db = stack.enter_context(psycopg.connect(self.database_url, autocommit=True))
            workers = [self._worker(stack, concurrency) for concurrency in (1, 1, 3)]
            threads = stack.enter_context(ThreadPoolExecutor(len(workers)))
            for worker in workers:
                stack.callback(worker.stop)
            self._runs = [threads.submit(worker.run) for worker in workers]
            yield
        for run in self._runs:
            run.result()

    def _worker(self, stack, concurrency):
        settings = ConsumerSettings(
            database_url=self.database_url,
            redis_url=self._shop.harness.redis_url,
            lanes=LANES,
            concurrency=concurrency,
            batch_size=8,  # spreads the events of a key over the workers
            block_seconds=0.05,
            check_seconds=0.1,
            claim_seconds=5,
            takeover_seconds=1,
            backoff_max_seconds=0.2,
        )
        consumer = catalog_consumer(self._form, open_sessions(self.database_url, stack))
        worker = Worker(consumer, settings, observer=self.measurements.append)
        stack.callback(worker.close)
        return worker

    def catch_up(self):
        """Wait until every event has a final outcome, and every delivery is acknowledged."""
        event_ids = self._shop.copied_event_ids()

        def has_caught_up():
            self._shop.relay.run_once()
            for run in self._runs:
                if run.done():
                    raise RuntimeError("a worker has ended") from run.exception()
            assert event_ids <= self._values("SELECT event_id FROM processed_messages WHERE outcome <> 'waiting'")
            assert self._is_acknowledged()
            waiting = self.db.execute("SELECT key, version, type, reason FROM message_failures").fetchall()
            assert not waiting, waiting
            return True

        eventually(has_caught_up, ignoring=(AssertionError,), poll_seconds=0.05)

    def _is_acknowledged(self):
        redis = self._shop.harness.redis
        for stream in redis.scan_iter(f"{{{TOPIC}*}}", _type="stream"):
            groups = redis.xinfo_groups(stream)
            if not groups or groups[0]["pending"] or redis.xread({stream: groups[0]["last-delivered-id"]}, count=1):
                return False
        return True

    def prices(self):
        return dict(self.db.execute("SELECT id, price FROM listings").fetchall())

    def dead_letters(self):
        return self.db.execute("SELECT key, version, reason FROM dead_letters ORDER BY key, version").fetchall()

    def marked_keys(self):
        """Return the keys behind the warning of `outbox status`, which names only a few."""
        return self._values("SELECT key FROM entity_versions WHERE reused_at IS NOT NULL")

    def counted_reuses(self):
        return sum(each.reused_versions for each in self.measurements if isinstance(each, Outcomes))

    def outcomes(self):
        return sum((Counter(each.counts) for each in self.measurements if isinstance(each, Outcomes)), Counter())

    def _values(self, query):
        return {row[0] for row in self.db.execute(query)}
