"""The ``clone`` command, with real relays and workers. The consumer has its own database."""

# ruff: noqa: S608 - table names are constants

from __future__ import annotations

import json
import secrets
import uuid
from contextlib import ExitStack, closing
from itertools import count, islice

import psycopg
import pytest
import redis
from typer.testing import CliRunner

from consumer import Consumer, Order, Reject, Retry
from consumer.cli import app
from consumer.ledger import Ledger, Operations, Selection, cloning
from consumer.ledger.pauses import Pauses
from consumer.ledger.roles import ROLES
from consumer.operations import cloning as operation
from consumer.operations import dead_letters, waiting
from consumer.operations.cloning import Clone
from consumer.operations.doctor import examine
from consumer.operations.pauses import set_paused
from consumer.settings import ConsumerSettings
from consumer.tables import metadata
from consumer.worker import Worker
from consumer.worker.moved_handlers import check_moved_handlers, store_handlers
from outbox.errors import SettingsError
from outbox.transport import Router
from outbox.transport.redis import acl
from tests.support.relay_harness import TOPIC, drain, note
from tests.support.waiting import run_steps

LANES = {TOPIC: 2}
MOVED = "still handles 'moves',"
UNDIVIDED = "both would apply each event. After a rename"
TABLES = {table.name: table for table in metadata("public").tables.values()}


class Site:
    """Consumer `old` handles the types `stays` and `moves`, and `new` is to take over the second."""

    def __init__(self, shards, redis_url, stack, outboxes):
        self.shards, self.db, self._stack = shards, shards.own.db, stack
        self.outboxes = [shards.add(name, lanes=LANES, stream_keep_seconds=0) for name in outboxes]
        self.settings = {"database_url": shards.own.url, "redis_url": redis_url, "key_prefix": shards.prefix}
        self.transport = stack.enter_context(closing(Router.from_url(redis_url, prefix=shards.prefix)))
        self.order = Order.ANY
        self.errors = {}  # by event ID
        self.applied = {"old": [], "new": []}
        self.compensated = None  # if it is a list, the consumers have an on_dead callback that appends to it
        self._versions = {}

    def publish(self, type="moves", key="a", error=None):
        version = next(self._versions.setdefault(key, count(1)))
        outbox = self.outboxes[ord(key) // 4 % len(self.outboxes)]
        [event_id] = self.shards.publish(outbox, 1, type=type, key=key, version=version)
        self.errors[event_id] = error
        return event_id

    def consumer(self, name, *types, topic=TOPIC):
        def handle(event, session):
            if error := self.errors[str(event.id)]:
                raise error("not yet")
            note(event, session)
            self.applied[name].append(str(event.id))

        consumer = Consumer(name, topics=[topic], retry=Retry(attempts=9, first_seconds=3600, longest_seconds=3600))
        for type in ("stays", "moves"):
            if type in types:
                options = {"across_types": False} if self.order is Order.LATEST else {}
                consumer.on(type, order=self.order, **options)(handle)
            elif topic == TOPIC and self.order is Order.NEXT:
                consumer.ignore(type, order=Order.NEXT)
            elif topic == TOPIC:
                consumer.ignore(type)
        if topic != TOPIC:
            consumer.on("unrelated")(lambda event: None)
            consumer.ignore("*")
        if self.compensated is not None:
            consumer.on_dead(lambda event, failure: self.compensated.append((name, event.type)))
        return consumer

    def worker(self, name, *types, topic=TOPIC, **settings):
        consumer = self.consumer(name, *types, topic=topic)
        timing = {"takeover_seconds": 600, "block_seconds": 0.001, "check_seconds": 0.05}
        worker = Worker(consumer, ConsumerSettings(**self.settings, **timing, **settings, lanes=LANES))
        self._stack.callback(worker.close)
        return worker

    def findings(self, name, *types):
        """Return the codes of the doctor's findings for a release."""
        settings = ConsumerSettings(**self.settings, lanes=LANES)
        return [each.code for each in examine(self.consumer(name, *types), settings)]

    def run_old(self):
        """Run the unsplit consumer until it has acknowledged everything, and stop it."""
        worker = self.worker("old", "stays", "moves")
        known = "SELECT count(*) FROM outbox_group"
        self.shards.run(worker, until=lambda: all(o.one(known) and not o.unacknowledged() for o in self.outboxes))
        worker.close()

    def command(self, old="old", new="new", connection=None):
        def step_relays():
            for outbox in self.outboxes:
                if outbox.running:
                    self.shards.later(outbox.running, 1)

        return Clone(connection or self.db, self.transport, old, new, wait=step_relays)

    def begin(self, steps):
        command = self.command()
        run = command.run(command.plan())
        assert len(list(islice(run, steps))) == steps
        return run

    def clone(self, **options):
        command = self.command(**options)
        list(command.run(command.plan()))

    def rows(self, consumer):
        """Return a consumer's rows in each table, without its name, origin, identities and movable deadlines."""
        found = {}
        for name, table in TABLES.items():
            omitted = ["consumer", "give_up_at", *(column.name for column in table.columns if column.identity)]
            omitted += ["cloned_from", "cloned_at", "cloned_handlers", "handlers"]
            order = ", ".join(column.name for column in table.primary_key)
            query = f"SELECT to_jsonb(t) - %s::text[] FROM {name} t WHERE consumer = %s ORDER BY {order}"
            found[name] = self.db.execute(query, (omitted, consumer)).fetchall()
        return found

    def requeue(self, name):
        operations = Operations(name)
        list(dead_letters.requeue(self.db, operations, dead_letters.choose(self.db, operations, Selection())))

    def one(self, query):
        return self.db.execute(query).fetchone()[0]

    def finish(self, *workers):
        """Run until each event has taken effect once, and nothing is left."""
        left = "SELECT (SELECT count(*) FROM message_failures) + (SELECT count(*) FROM consumer_key_backlog)"
        self.shards.apply(*workers)
        self.shards.run(*workers, until=lambda: not self.one(left))
        assert self.shards.own.effects() == sorted(self.shards.ids)


@pytest.fixture
def new_site(shards, redis_url, monkeypatch):
    monkeypatch.setattr(cloning, "PAGED", dict.fromkeys(cloning.PAGED, 2))
    with ExitStack() as stack:
        yield lambda outboxes=(None,): Site(shards, redis_url, stack, outboxes)


@pytest.fixture
def site(new_site):
    """A stopped consumer that has applied three events, and has not read two more."""
    created = new_site()
    for key in "aad":
        created.publish(key=key)
    created.run_old()
    created.unread = [created.publish(key=key) for key in "ad"]
    return created


def test_every_table_is_copied_or_left_out_for_a_reason():
    assert sorted([*cloning.SMALL, *cloning.PAGED, *cloning.NOT_COPIED]) == sorted(TABLES)


def test_no_row_refers_to_an_identity_or_a_name_that_the_clone_changes():
    """A new identity column gets new values in a copy. Check that nothing refers to it, and add it here."""
    columns = [(name, column) for name, table in TABLES.items() for column in table.columns]
    assert {(name, column.name) for name, column in columns if column.identity} == {
        ("message_failures", "id"),
        ("dead_letters", "id"),
        ("failure_history", "id"),
        ("consumer_key_backlog", "position"),
        ("consumer_unique_calls", "position"),
    }
    assert [name for name, column in columns if "consumer" in column.name] == list(TABLES)


@pytest.mark.long
@pytest.mark.parametrize("order", Order)
def test_split_applies_each_event_once(new_site, order):
    site = new_site()
    site.order = order
    before = [site.publish("stays"), site.publish("moves")]
    failures = {"b": ("moves", Reject), "c": ("moves", ValueError), "d": ("stays", Reject), "e": ("stays", ValueError)}
    expected = {"stays": [], "moves": []}
    for key, (type, error) in failures.items():
        expected[type].append(site.publish(type, key, error))
        if order in (Order.KEY, Order.NEXT):  # it waits for the failed one
            expected[type].append(site.publish(type, key))
    site.run_old()
    for type, ids in expected.items():
        ids.append(site.publish(type))

    site.clone()

    leases = {"consumer_workers": [], "consumer_lanes": []}
    assert site.rows("new") == site.rows("old") | leases
    site.errors = dict.fromkeys(site.errors)
    site.db.execute("UPDATE message_failures SET next_attempt_at = now() WHERE reason = 'failed'")
    for name in site.applied:
        site.requeue(name)
    site.finish(site.worker("old", "stays"), site.worker("new", "moves"))
    assert sorted(site.applied["old"]) == sorted(before + expected["stays"])
    assert sorted(site.applied["new"]) == sorted(expected["moves"])
    assert not site.one("SELECT count(*) FROM dead_letters")
    if order in (Order.KEY, Order.NEXT):
        assert site.applied["new"].index(expected["moves"][0]) < site.applied["new"].index(expected["moves"][1])


@pytest.mark.long
def test_only_the_consumer_that_handles_a_type_compensates_for_its_missing_version(new_site):
    site = new_site()
    site.order = Order.NEXT
    site.publish("stays", error=Reject)
    site.publish("moves")
    site.run_old()
    site.clone()
    site.compensated = []
    site.db.execute("UPDATE message_failures SET next_attempt_at = now(), give_up_at = now()")
    workers = site.worker("old", "stays"), site.worker("new", "moves")
    site.shards.run(*workers, until=lambda: site.one("SELECT count(*) FROM dead_letters") == 4)
    assert site.compensated == [("new", "moves")]


@pytest.mark.long
def test_consumer_that_leaves_a_topic_to_its_clone_does_not_compensate_for_its_retry(new_site):
    site = new_site()
    event_id = site.publish(error=ValueError)
    site.run_old()
    site.clone()
    site.compensated = []
    site.errors[event_id] = None
    site.db.execute("UPDATE message_failures SET next_attempt_at = now()")
    site.finish(site.worker("old", topic="other", no_handler_seconds=0.01), site.worker("new", "moves"))
    assert site.compensated == []
    assert site.db.execute("SELECT consumer, reason FROM dead_letters").fetchall() == [("old", "no_handler")]


@pytest.mark.long
@pytest.mark.parametrize("topic", [TOPIC, "other"], ids=["ignored type", "left topic"])
def test_giving_up_the_other_consumers_event_does_not_compensate(new_site, topic):
    site = new_site()
    site.publish(error=ValueError)
    site.compensated = []
    site.run_old()
    site.clone()
    for name in site.applied:
        operations = Operations(name)
        chosen = dead_letters.choose(site.db, operations, Selection(), waiting=True)
        list(waiting.give_up(site.db, operations, chosen))
    old = site.worker("old", "stays") if topic == TOPIC else site.worker("old", topic=topic)
    site.shards.run(old, site.worker("new", "moves"), until=lambda: site.one("SELECT count(*) FROM dead_letters") == 2)
    assert site.compensated == [("new", "moves")]


@pytest.mark.long
def test_rollback_to_the_release_from_before_the_split_applies_nothing(site):
    site.clone()
    split = site.worker("old", "stays")
    moved = site.worker("new", "moves")
    site.finish(split, moved)
    assert "handler-moved" in site.findings("old", "stays", "moves")
    assert "handler-moved" not in site.findings("old", "stays")
    for _ in range(2):  # a refused worker does not replace the stored handlers
        with pytest.raises(SettingsError, match="still handles 'moves', which moved to its clone new"):
            run_steps(site.worker("old", "stays", "moves"), 1)
    site.publish("stays")
    site.finish(split, moved)


@pytest.mark.long
def test_restart_of_the_unsplit_release_applies_nothing(site):
    site.clone()
    with pytest.raises(SettingsError, match=UNDIVIDED):  # before the clone has run
        run_steps(site.worker("old", "stays", "moves"), 5)
    moved = site.worker("new", "moves")
    site.finish(moved)
    with pytest.raises(SettingsError, match=UNDIVIDED):
        run_steps(site.worker("old", "stays", "moves"), 5)
    site.finish(site.worker("old", "stays"), moved)


@pytest.mark.long
@pytest.mark.parametrize("types", [("stays", "moves"), ("moves",)], ids=["last release", "earlier release"])
def test_rollback_of_a_rename_applies_nothing(site, types):
    site.clone()
    renamed = site.worker("new", "stays", "moves")
    site.finish(renamed)
    with pytest.raises(SettingsError, match=UNDIVIDED):
        run_steps(site.worker("old", *types), 5)
    site.finish(renamed)


@pytest.mark.long
def test_rollback_of_a_rename_is_refused_although_the_consumer_once_left_a_topic(site):
    with closing(site.worker("old", topic="other")) as earlier:
        run_steps(earlier, 1)
    site.run_old()
    site.clone()
    run_steps(site.worker("new", "stays", "moves"), 1)
    with pytest.raises(SettingsError, match=UNDIVIDED):
        run_steps(site.worker("old", "moves"), 5)


@pytest.mark.long
def test_unsplit_release_runs_once_its_clone_is_forgotten(site):
    site.clone()
    assert Ledger("new").retention.deregister(site.db, 3600) == (1, None)
    worker = site.worker("old", "stays", "moves")
    site.finish(worker)
    worker.close()
    with pytest.raises(SettingsError, match="already has state") as refusal:
        site.clone()
    assert "finished clone" not in str(refusal.value)


@pytest.mark.long
def test_split_worker_that_starts_too_early_on_a_paused_consumer_is_not_taken_for_the_previous_release(site):
    set_paused(site.db, Operations("old"), paused=True)
    site.begin(3).close()
    with closing(site.worker("old", "stays")) as early:
        run_steps(early, 5)
    site.clone()
    with closing(site.worker("old", "stays", "moves")) as unsplit, pytest.raises(SettingsError, match=UNDIVIDED):
        run_steps(unsplit, 5)
    for name in site.applied:
        set_paused(site.db, Operations(name), paused=False)
    site.finish(site.worker("old", "stays"), site.worker("new", "moves"))


@pytest.mark.long
def test_refused_rollback_does_not_return_to_a_topic_that_the_consumer_has_left(site):
    site.clone()
    with closing(site.worker("old", topic="other")) as split:
        run_steps(split, 1)
    streams = [f"{TOPIC}:0", f"{TOPIC}:1"]
    for stream in streams:
        assert site.transport.drop_group("old", stream)
    with pytest.raises(SettingsError, match="moved to its clone"):
        run_steps(site.worker("old", "stays", "moves"), 1)
    assert not any(site.transport.streams.has_group("old", stream) for stream in streams)


@pytest.mark.long
def test_clone_that_never_ran_can_be_replaced_and_forgotten_at_once(site):
    site.clone(new="nwe")
    site.clone()
    assert Ledger("nwe").retention.deregister(site.db, 3600) == (1, None)
    site.finish(site.worker("old", "stays"), site.worker("new", "moves"))
    assert [Ledger(name).retention.deregister(site.db, 3600)[0] for name in site.applied] == [0, 0]


def first(event, session): ...


def second(event, session): ...


UNSPLIT = {"stays": first, "moves": first}
SPLIT = {"stays": first, "moves": None}
DIVIDED = {"stays": first, "moves": second}
HOTFIX = {**UNSPLIT, "added": second}


@pytest.mark.long
@pytest.mark.parametrize(
    ("before", "of_clone", "since", "starting", "refusal"),
    [
        pytest.param(UNSPLIT, {"moves": second}, SPLIT, UNSPLIT, MOVED, id="rollback"),
        pytest.param(UNSPLIT, None, SPLIT, UNSPLIT, MOVED, id="the clone has yet to start"),
        pytest.param(UNSPLIT, {"moves": first}, "other topic", UNSPLIT, MOVED, id="split by topic"),
        pytest.param({"*": first}, {"moves": first}, {"*": first, "moves": None}, {"*": first}, MOVED, id="catch-all"),
        pytest.param(UNSPLIT, {"*": first, "stays": None}, SPLIT, UNSPLIT, MOVED, id="catch-all of the clone"),
        pytest.param(UNSPLIT, {"moves": first}, DIVIDED, UNSPLIT, UNDIVIDED, id="rollback of a divided effect"),
        pytest.param(UNSPLIT, None, None, HOTFIX, UNDIVIDED, id="the unsplit release gains a handler"),
        pytest.param(UNSPLIT, UNSPLIT, None, SPLIT, UNDIVIDED, id="the clone has the unsplit release"),
        pytest.param({"*": first}, None, None, {"*": first, "moves": None}, None, id="split of a catch-all"),
        pytest.param(UNSPLIT, {"*": second}, DIVIDED, DIVIDED, None, id="both keep every type"),
        pytest.param(UNSPLIT, dict.fromkeys(UNSPLIT), SPLIT, UNSPLIT, None, id="the split is undone"),
        pytest.param(UNSPLIT, {"stays": second, "moves": first}, SPLIT, SPLIT, None, id="both keep one type"),
        pytest.param(UNSPLIT, {"moves": first}, SPLIT, {"moves": second}, None, id="another effect is added"),
        pytest.param(UNSPLIT, {"moves": first}, {"stays": None}, SPLIT, None, id="rollback of another removal"),
    ],
)
def test_only_a_moved_handler_is_refused(new_site, before, of_clone, since, starting, refusal):
    """The tests above show that a worker and the doctor make this check."""
    site = new_site(outboxes=[])
    settings = ConsumerSettings(**site.settings, lanes=LANES, block_seconds=0.001)

    def release(name, handlers):
        if handlers == "other topic":
            return Consumer(name, topics=["other"])
        consumer = Consumer(name, topics=[TOPIC])
        for type, function in handlers.items():
            if function:
                consumer.on(type)(function)
            else:
                consumer.ignore(type)
        return consumer

    def start(name, handlers):
        consumer = release(name, handlers)
        check_moved_handlers(site.db, consumer, "public")
        store_handlers(site.db, consumer, "public")

    with closing(Worker(release("old", before), settings)) as worker:
        worker.run_once()
    site.clone()
    if since:
        start("old", since)
    if of_clone:
        start("new", of_clone)

    if refusal:
        with pytest.raises(SettingsError, match=refusal):
            start("old", starting)
        Ledger("new").retention.deregister(site.db, 0)
    start("old", starting)


@pytest.mark.long
@pytest.mark.parametrize("emptied", ["never", "before", "during", "after"])
def test_outboxes_keep_events_for_a_clone_that_starts_late(new_site, emptied):
    site = new_site(outboxes=[None, "eu"])
    site.order = Order.KEY
    for key in "abde":
        site.publish(key=key)
    site.run_old()
    later = [site.publish(key=key) for key in "abde"]
    if emptied == "before":
        site.shards.flush()
    steps = site.begin(1)
    if emptied == "during":
        site.shards.flush()
    list(steps)
    if emptied == "after":
        site.shards.flush()
    progress = "SELECT array_agg((stream, acked)::text ORDER BY stream) FROM outbox_group WHERE name = %s"
    for outbox in site.outboxes:
        assert outbox.one(progress, "new") == outbox.one(progress, "old")

    later += [site.publish(key=key) for key in "abde"]
    old = site.worker("old", "stays")
    behind = "SELECT count(*) FROM outbox_stream JOIN outbox_group USING (stream) WHERE seq > acked AND name = 'old'"
    site.shards.run(old, until=lambda: not any(outbox.one(behind) for outbox in site.outboxes))
    site.shards.flush()
    site.finish(old, site.worker("new", "moves"))
    assert sorted(site.applied["new"]) == sorted(later)
    in_order = "SELECT bool_and(version = n) FROM (SELECT version, rank() OVER (PARTITION BY key ORDER BY number) AS n"
    assert site.one(f"{in_order} FROM effects) AS ranked")


@pytest.mark.long
def test_new_group_begins_at_the_first_unacknowledged_entry(site):
    stream = site.transport.streams
    lanes = [f"{TOPIC}:0", f"{TOPIC}:1"]
    site.outboxes[0].stop()
    site.outboxes[0].resume(stream_keep_seconds=3600)  # keeps the acknowledged entries in Redis
    site.run_old()
    unread = [site.publish(key=key) for key in "aad"]
    assert len(stream.read("old", "dead", lanes, 1, 0)) == 2
    site.clone()
    assert sorted(str(each.event().id) for each in stream.read("new", "w", lanes, 9, 0)) == sorted(unread)


@pytest.mark.long
@pytest.mark.parametrize(
    ("stray", "is_interrupted"),
    [("old stays moves", True), ("old stays", False), ("new moves", True), ("new moves", False)],
)
def test_worker_that_starts_on_an_unfinished_clone_does_nothing(site, stray, is_interrupted, caplog):
    steps = site.begin(3)
    worker = site.worker(*stray.split())
    run_steps(worker, 5)
    assert len(site.shards.own.effects()) == 3
    with pytest.raises(SettingsError, match="is running"):
        site.command().plan() if is_interrupted else list(steps)
    worker.close()
    site.clone()
    site.finish(site.worker("old", "stays"), site.worker("new", "moves"))
    assert sorted(site.applied["new"]) == sorted(site.unread)
    assert "database_restored" not in [getattr(record, "action", None) for record in caplog.records]


@pytest.mark.long
def test_only_the_old_consumer_can_be_resumed_and_the_repeat_copies_its_progress(site):
    steps = site.begin(4)
    with pytest.raises(SettingsError, match="unfinished clone"):
        set_paused(site.db, Operations("new"), paused=False)
    assert set_paused(site.db, Operations("old"), paused=False)
    worker = site.worker("old", "stays", "moves")
    site.shards.apply(worker)
    worker.close()
    with pytest.raises(SettingsError, match="was resumed"):
        list(steps)
    last = site.publish()
    site.clone()
    site.finish(site.worker("old", "stays"), site.worker("new", "moves"))
    assert site.applied["new"] == [last]


@pytest.mark.long
def test_requeue_during_the_copy_is_noticed(site):
    site.publish(error=Reject)
    site.run_old()
    steps = site.begin(3)
    site.requeue("old")
    with pytest.raises(SettingsError, match="changed"):
        list(steps)
    site.clone()
    assert site.rows("new") == site.rows("old")


@pytest.mark.long
def test_earlier_run_writes_nothing_once_another_has_begun(site):
    first = site.begin(2)
    site.clone()
    site.db.execute("DELETE FROM processed_messages WHERE consumer = 'new'")
    with pytest.raises(SettingsError, match="has started meanwhile"):
        list(first)
    assert not site.rows("new")["processed_messages"]


@pytest.mark.long
def test_operators_pause_and_lost_entries_are_inherited(site):
    Pauses("old").begin(site.db, "ann@host", "the bank is down")
    site.db.execute("INSERT INTO processed_messages (consumer, event_id) VALUES ('lost:old', gen_random_uuid())")
    site.clone()
    assert Pauses("new").current(site.db).reason == Pauses("old").current(site.db).reason == "the bank is down"
    assert site.rows("lost:new") == site.rows("lost:old")
    assert set_paused(site.db, Operations("new"), paused=False)


@pytest.mark.long
def test_clone_waits_for_the_relay(site, monkeypatch):
    site.outboxes[0].stop()
    with monkeypatch.context() as patch:
        patch.setattr(operation, "_RELAY_SECONDS", -1)
        with pytest.raises(SettingsError, match="no relay has replied"):
            site.clone()
    assert not Pauses("old").current(site.db)  # with a wrong Redis, its workers may be running
    assert not any(site.rows("new").values())

    site.outboxes[0].resume()
    steps = site.begin(1)
    site.outboxes[0].stop()
    with monkeypatch.context() as patch:
        patch.setattr(operation, "_RELAY_SECONDS", -1)
        with pytest.raises(SettingsError, match="no relay has replied"):
            list(steps)
    assert Pauses("new").current(site.db)
    site.outboxes[0].resume()
    site.clone()
    assert not Pauses("new").current(site.db)


@pytest.mark.long
@pytest.mark.parametrize(
    "difference",
    ["UPDATE consumer_outboxes SET identities = '{another}'", "DELETE FROM consumer_checkpoints"],
    ids=["another outbox", "another copy of the database"],
)
def test_redis_of_another_environment_is_refused(site, difference):
    site.db.execute("DROP TABLE outbox_epoch CASCADE")  # an outbox in the consumer's own database is always accepted
    site.db.execute(difference)
    with pytest.raises(SettingsError, match="REDIS_URL"):
        site.clone()
    assert not any(site.rows("new").values())
    assert not site.transport.streams.has_group("new", f"{TOPIC}:0")


@pytest.mark.long
def test_refusals_change_nothing(site):
    def refused(message, **names):
        before = site.rows("old"), site.rows(names.get("new", "new"))
        with pytest.raises(SettingsError, match=message):
            site.clone(**names)
        assert (site.rows("old"), site.rows(names.get("new", "new"))) == before

    refused(f"not registered .* of database {site.db.info.dbname!r}", old="olf")
    refused("must differ", new="old")
    refused("must match", new="app:new")
    site.db.execute("INSERT INTO processed_messages (consumer, event_id) VALUES ('used', gen_random_uuid())")
    refused("already has state, in processed_messages", new="used")
    site.transport.open("elsewhere", [f"{TOPIC}:1"])
    refused("already has state: a group", new="elsewhere")
    site.db.execute("INSERT INTO consumer_retention (consumer, topic, retention_seconds) VALUES ('j', 'queue/q', 1)")
    refused("runs jobs", old="j")

    with closing(site.transport.presence("old", uuid.uuid4())) as frozen_worker:
        frozen_worker.subscribe()
        site.shards.flush()
        refused("consumer old is running")
    site.shards.run(until=lambda: not site.transport.presence("old", uuid.uuid4()).count_subscribers())

    replay = f"{site.shards.prefix}{{{TOPIC}:@old}}"
    site.shards.redis.xadd(replay, {"data": "{}"})
    refused("replayed only to old")
    site.shards.redis.delete(replay)

    drain(site.outboxes[0].running)
    site.publish(error=ValueError)
    site.run_old()
    site.db.execute("UPDATE message_failures SET dead_letter = '{}'")
    refused("await on_dead")


@pytest.mark.long
def test_operators_role_suffices_and_a_missing_privilege_is_named(site):
    role = f"clone_{secrets.token_hex(4)}"
    site.db.execute(f"CREATE ROLE {role}")
    try:
        for table, privileges in ROLES["operator"].privileges.items():
            site.db.execute(f"GRANT {privileges} ON {table} TO {role}")
        site.db.execute(f"REVOKE INSERT ON entity_versions FROM {role}")
        with psycopg.connect(site.shards.own.url, autocommit=True, options=f"-c role={role}") as connection:
            with pytest.raises(SettingsError, match=r"lacks INSERT on entity_versions\."):
                site.clone(connection=connection)
            site.db.execute(f"GRANT INSERT ON entity_versions TO {role}")
            site.begin(3)
            site.clone(connection=connection)
    finally:
        site.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
    assert site.rows("new") == site.rows("old")


@pytest.mark.long
def test_consumers_redis_user_suffices(site, redis_url):
    name = f"clone_{secrets.token_hex(4)}"
    _, create_consumer, _ = acl.users([TOPIC], site.shards.prefix, name)
    url = redis_url.replace("://", f"://{name}_consumer:pw@")
    with redis.Redis.from_url(redis_url) as admin:
        admin.execute_command(*create_consumer.split(), ">pw")
        try:
            with closing(Router.from_url(url, prefix=site.shards.prefix)) as site.transport:
                site.clone()
            denied = {entry["object"] for entry in admin.acl_log() if entry["username"] == f"{name}_consumer"}
            assert denied <= {"client|setinfo"}  # redis-py announces its version
        finally:
            admin.acl_deluser(f"{name}_consumer")
    assert site.rows("new") == site.rows("old")


@pytest.mark.long
def test_command_asks_first_and_can_be_repeated(site, monkeypatch):
    monkeypatch.setattr(operation.time, "sleep", lambda _: site.shards.later(site.outboxes[0].running, 1))
    environment = {
        "DATABASE_URL": site.settings["database_url"],
        "REDIS_URL": site.settings["redis_url"],
        "OUTBOX_KEY_PREFIX": site.settings["key_prefix"],
    }

    def run(*options, **given):
        return CliRunner().invoke(app, ["clone", "old", "new", *options], env=environment, **given)

    declined = run(input="n\n")
    assert declined.exit_code
    assert "ledger rows:     3" in declined.stdout
    assert not any(site.rows("new").values())
    assert [json.loads(run("--yes", "--json").stdout)["changed"] for _ in range(2)] == [True, False]
    worker = site.worker("new", "moves")
    site.finish(worker)
    worker.close()
    assert "already has state" in str(run("--yes").exception)
