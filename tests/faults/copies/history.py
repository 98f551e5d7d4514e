"""A kept copy's random history: a series of episodes, each of which runs among the actions of a `Simulation`.

An episode begins and ends with no damage and no resync in progress. One with an operator's slip reaches, whatever the
seed, a state in which a single guard keeps a live row from being deleted.
"""

from collections import Counter
from contextlib import contextmanager
from functools import partial
from urllib.parse import urlsplit

from sqlalchemy import text

from consumer import Consumer, Order
from consumer.copies.phases import SENTENCES, Phase
from outbox.errors import SettingsError
from outbox.postgres import schema as schemas
from tests.faults.copies.sites import new_database
from tests.faults.copies.tables import BUSY_KEYS, QUIET_KEYS, create_source
from tests.outbox.recorded_tables.database import connect

#: The keys of the rows of other sources.
_OFFERS = (201, 202)
_WESTERN_PRODUCTS = (301, 302)
_TEST_PRODUCTS = (401, 402)


def create_databases(catalog_server, store_server):
    """Return the URLs of the catalog and the store. The catalog's server also has a clone and an unused outbox."""
    with connect(store_server.url, autocommit=True) as admin:
        store_url = new_database(admin, "store")
        schemas.upgrade(store_url, "consumer")
        admin.execute("CHECKPOINT")
    with connect(catalog_server.url, autocommit=True) as admin:
        schemas.upgrade(new_database(admin, "unused"), "outbox")
        catalog_url = _clone(admin, "unused", "catalog")
        with connect(catalog_url, autocommit=True) as catalog:
            create_source(catalog)
        _clone(admin, "catalog", "staging")
    return catalog_url, store_url


def _clone(admin, template, name):
    admin.execute(f"CREATE DATABASE {name} TEMPLATE {template}")
    admin.execute("CHECKPOINT")  # so that crash recovery need not repeat it
    return _url_of(admin, name)


def _url_of(admin, name):
    return urlsplit(admin.url)._replace(path=f"/{name}").geturl()


def _outlet(**options):
    consumer = Consumer("outlet", topics=["offers"], **options)
    consumer.keep_copy("prices", topic="offers", type="product")
    return consumer


def _store_with_handlers(**options):
    """The store before it kept a copy. It stores the rows of `Tables.insert` without a version, and no others."""
    consumer = Consumer("store", topics=["products"], **options)

    @consumer.on("product.deleted", order=Order.ANY)
    def skip(event, session):
        """Unlike `ignore`, this leaves the ledger row that `History._settle` waits for."""

    @consumer.on("product.saved", order=Order.ANY)
    def insert(event, session):
        if int(event.key) not in BUSY_KEYS:
            statement = text("INSERT INTO prices VALUES (:key, 0, :key, 0) ON CONFLICT DO NOTHING")
            session.execute(statement, {"key": int(event.key)})

    return consumer


def _wrong_rows(found):
    assert (found.rejected, found.undone) == (0, 0)
    return Counter(missing=found.missing, extra=found.extra + found.kept, different=found.different)


class History:
    """Each method raises AssertionError if a promise is broken."""

    def __init__(self, simulation, staging_redis_url):
        self._simulation = simulation
        self._services = simulation.services
        self._tables = simulation.tables
        self._random = simulation.random
        self._staging_redis_url = staging_redis_url

    def run(self, episodes=None):
        """Fill the copy, and run these methods, or else all episodes in a random order."""
        if episodes is None:
            episodes = [
                History.catalog_crashes,
                History.store_crashes,
                History.workers_die_before_the_sweep,
                History.command_with_staging_redis,
                History.second_relay,
                History.second_relay_after_a_flush,
                History.second_topic_in_the_table,
                History.command_during_a_deployment,
                History.migration_removes_rows,
                History.migration_after_a_failover,
                History.failover_after_a_migration,
            ]
            self._random.shuffle(episodes)
            episodes.append(History.second_outbox)  # it stays, and no later resync would sweep
        self._fill_beside_a_second_relay()
        for episode in episodes:
            print(
                episode.__name__, "after", self._simulation.tally["step_worker"], "worker steps"
            )  # shown if the test fails
            episode(self)
        self._settle()

    # --- episodes ---

    def _fill_beside_a_second_relay(self):
        """The topic has had no event, and the copy knows no source yet. Only the claim of the stream protects it."""
        simulation = self._simulation
        for _ in range(2):
            simulation.start_relay()
            simulation.start_worker()
        for loop in self._services.loops:
            simulation.step(loop)
        self._start_deleting_stranger("early")
        with simulation.without_faults("relays"):
            simulation.until(lambda: (resync := self._state().resync) and resync.wait == "silence", "no relay answers")
        simulation.stop("stranger")
        found = self._until_compared("fill", None).differences
        assert set(+_wrong_rows(found)) == {"missing"}, "false alarm"

    def catalog_crashes(self):
        self._check_and_repair(self._simulation.crash_catalog)

    def store_crashes(self):
        self._check_and_repair(self._simulation.crash_store)

    def _check_and_repair(self, crash):
        damage = self._tables.damage(5)
        check = self._repeat_command(lambda command: not command.error, is_check=True)
        assert _wrong_rows(check.resync.differences) == damage, "wrong count of a check"
        self._simulation.tally["checks"] += 1
        position = self._random.randint(1, 10)

        def interrupt():
            self._until_resync(lambda resync: resync.position >= position)
            self._simulation.take(crash)

        self._resync(self._random.choice(["command", "record-rows"]), damage, interrupt)

    def workers_die_before_the_sweep(self):
        """Their successor may delete, but lacks the keys that the snapshot has listed."""
        simulation = self._simulation

        def interrupt():
            resync = self._until_resync(lambda resync: resync.phase is Phase.SWEEPING)
            assert resync.may_delete
            simulation.tally["lost keys"] += resync.listed
            for worker in simulation.members("workers"):
                simulation.kill(worker)
            simulation.expire_claim()

        for _ in range(5):  # soon after a flush, a resync gives every row a version instead
            self._settle()
            with simulation.without_faults():
                self._resync("record-rows", interrupt=interrupt)
            if simulation.tally["lost keys"]:
                return
        raise AssertionError("no resync kept its keys in memory")

    def command_with_staging_redis(self):
        """Staging's producer is a clone from before the first product, so it has the source's identity."""
        url = _url_of(self._services.catalog, "staging")
        self._simulation.start_relay("staging", database_url=url, redis_url=self._staging_redis_url)
        self._simulation.step(*self._simulation.members("staging"))
        self._until_refused("other_redis", redis_url=self._staging_redis_url)
        self._simulation.stop("staging")

    def second_relay(self):
        """Redis is not flushed here, because it would accept the events of whichever relay publishes first."""
        with self._simulation.without(self._simulation.flush_redis):
            self._tables.insert()  # its delivery shows that the stream has its owner again after any earlier flush
            self._settle()
            self._start_deleting_stranger("late")
            self._resync("command", self._tables.damage(3))
            self._simulation.stop("stranger")

    def second_relay_after_a_flush(self):
        """It claims the stream first, and serves its table. Only the identity in its pages protects the copy."""
        simulation = self._simulation
        self._settle()
        source = self._state().fit.source
        simulation.take(simulation.flush_redis)
        simulation.start_relay("stranger", database_url=self._new_producer("quiet", _TEST_PRODUCTS))
        with simulation.without("relays"):
            self._until_refused("other_source")
        simulation.stop("stranger")
        simulation.take(simulation.flush_redis)  # removes its claim
        self._until_idle(source)

    def second_topic_in_the_table(self):
        """The command refuses to begin. Only the sweep can refuse the resync that `outbox record-rows` asks for."""
        simulation = self._simulation
        create_source(self._services.catalog, _OFFERS, "offers")
        self._tables.other_lives.update(_OFFERS)
        simulation.start_worker("outlet", _outlet)
        simulation.until(lambda: any(state.outcome for state in self._services.states("outlet")), "the outlet fills")
        self._flush_wal()
        self._repeat_command(lambda command: isinstance(command.error, SettingsError))
        assert self._resync("record-rows").shared_with
        self._settle()

        simulation.stop("outlet")
        self._services.store.execute("DELETE FROM consumer_copies WHERE consumer = 'outlet'")
        self._tables.other_lives.difference_update(_OFFERS)
        with simulation.without_faults():  # only the command itself may delete from a table that was shared
            self._repeat_command(lambda command: not command.error)
        self._flush_wal()

    def command_during_a_deployment(self):
        """An old worker inserts a row after the snapshot, so it is neither listed nor has a version.

        Redis is not flushed meanwhile, because only its list of workers reveals the old one.
        """
        simulation = self._simulation
        self._settle()
        source = self._state().fit.source

        def insert_row(command):
            simulation.until(lambda: not command.is_running or command.resync.total, "the first page arrives")
            has_row = partial(self._services.store.value, "SELECT count(*) FROM prices WHERE id = %s")
            key = self._tables.insert()
            with simulation.without(simulation.step_command):
                simulation.until(lambda: has_row((key,)), "the old worker inserts the row")

        with simulation.without_faults("workers"):
            simulation.start_worker("old", _store_with_handlers)
            [old] = simulation.members("old")
            simulation.step(old)
            old._parts.listing.start()  # as `run` does
            simulation.until(old._parts.listing._context.transport.workers.read, "the old worker is listed")
            assert self._repeat_command(lambda command: not command.error, insert_row).resync.differences.kept
        simulation.stop("old")
        self._until_idle(source)
        self._settle()

    def migration_removes_rows(self):
        """Only the row that the migration has removed leaves the copy."""
        self._settle()
        earlier = self._state().outcome
        self._remove_row()
        self._note_migration()
        with self._simulation.without(self._simulation.flush_redis):  # a sweep needs the relay's description
            found = self._until_compared("restore", earlier).differences
        assert (found.extra, found.kept) == (1, 0), "wrong count"
        self._until_migration_is_covered()

    def migration_after_a_failover(self):
        """The copy has the only record of a lost row. Only the last resync's count of kept rows protects it."""
        self._settle()
        earlier = self._state().outcome
        with self._losing_row() as fail_over:
            fail_over()
            earlier = self._until_compared("restore", earlier)
            self._note_migration()
            assert self._until_compared("restore", earlier).differences.kept == 1

    def failover_after_a_migration(self):
        """The resync may delete when it begins, but its snapshot is from after a failover that has lost a row."""
        simulation = self._simulation
        self._settle()
        with self._losing_row() as fail_over, simulation.without_faults():
            self._note_migration()
            begun = self._until_resync(lambda resync: resync.follows_migration)
            fail_over()

            def has_resynced():
                state = self._state()
                return not state.resync and state.outcome.source.epoch > begun.source.epoch

            simulation.until(has_resynced, "the copy is compared in the new epoch")
            assert self._state().outcome.differences.kept == 1

    def second_outbox(self):
        """A shard publishes the same topic under its own name, so neither snapshot lists every live row."""
        simulation = self._simulation
        self._tables.other_lives.update(_WESTERN_PRODUCTS)
        simulation.start_relay(database_url=self._new_producer("west", _WESTERN_PRODUCTS), name="west")
        filled = simulation.until(lambda: (state := self._state("west")) and state.outcome, "the shard's rows arrive")
        self._flush_wal()
        # Each database has its own versions. A row with one above the next floor would need no guard.
        is_later = "SELECT _outbox_next_version() > %s"
        simulation.until(lambda: self._services.catalog.value(is_later, (filled.floor,)), "the versions advance")
        assert self._resync("record-rows").outboxes == ["", "west"]

    # --- migrations and failovers of the catalog ---

    def _remove_row(self):
        """Leave a row in the copy that the source has removed without an event."""
        key = self._tables.insert()
        self._settle()
        self._flush_wal()
        self._services.write_unrecorded(f"DELETE FROM products WHERE id = {key}")  # noqa: S608 - an integer

    def _note_migration(self):
        """Act as maintenance does after a partition with rows was dropped."""
        self._services.catalog.execute(
            "UPDATE outbox_recordings SET stale = 'a test', changed = _outbox_next_version()"
        )

    def _until_migration_is_covered(self, damage=()):
        """End with `outbox record-rows`, so that the next episode begins with a description that stays."""
        self._services.catalog.execute("UPDATE outbox_recordings SET stale = NULL")
        self._simulation.until(lambda: not self._state().fit.source.is_stale, "the report ends")
        self._resync("record-rows", damage)

    @contextmanager
    def _losing_row(self):
        """Yield a function that fails the catalog over. The row that it loses counts as live until the block ends."""
        simulation = self._simulation
        key = self._tables.insert()
        self._settle()
        self._flush_wal()

        def fail_over():
            simulation.stop("relays")
            self._tables.other_lives.add(key)
            self._services.write_unrecorded(f"DELETE FROM products WHERE id = {key}")  # noqa: S608 - an integer
            self._services.catalog.execute("""
                DELETE FROM outbox_snapshots;
                INSERT INTO outbox_epoch (epoch, timeline)
                SELECT epoch + 1, timeline FROM outbox_epoch ORDER BY epoch DESC LIMIT 1
            """)
            for _ in range(2):
                simulation.start_relay()

        yield fail_over
        self._tables.other_lives.remove(key)
        self._until_migration_is_covered({"extra": 1})

    # --- other producers ---

    def _new_producer(self, name, keys):
        url = _clone(self._services.catalog, "unused", name)
        with connect(url, autocommit=True) as database:
            database.execute("UPDATE outbox_epoch SET opened_at = clock_timestamp()")  # see `EpochQueries.identity`
            create_source(database, keys)
        return url

    def _start_deleting_stranger(self, name):
        """Start the relay of another database, whose outbox has the deletion of a key that is live in the catalog."""
        url = self._new_producer(name, [QUIET_KEYS[0], *_TEST_PRODUCTS])
        with connect(url, autocommit=True) as database:
            database.execute("DELETE FROM products WHERE id = %s", (QUIET_KEYS[0],))
        self._simulation.start_relay("stranger", database_url=url)

    # --- resyncs ---

    def _resync(self, cause, damage=(), interrupt=lambda: None):
        """Run a resync that must find exactly the damage, and return its outcome."""
        simulation = self._simulation
        earlier = self._state().outcome
        for _ in range(4):  # so that transactions are open when the relay takes the floor
            self._tables.write()
        if cause == "command":  # after a flush, it is refused until a worker has saved a checkpoint
            simulation.until(lambda: simulation.start_command().resync, "the command begins")
            self._flush_wal()
        else:  # as `outbox record-rows` ends. Its events would repair some of the damage.
            self._services.catalog.execute("UPDATE outbox_recordings SET repaired = _outbox_next_version()")
        interrupt()
        outcome = self._until_compared(cause, earlier)
        simulation.end_command()
        found = outcome.differences
        assert _wrong_rows(found) == Counter(damage), "wrong count"
        simulation.tally.update(_wrong_rows(found), behind=found.behind, resyncs=1)
        if found.kept:
            assert cause == "command", "only a worker that finishes a command's resync keeps extra rows"
            self._resync("record-rows", {"extra": found.kept})
        return outcome

    def _repeat_command(self, is_done, interrupt=lambda _: None, **options):
        """Run the command until one run ends as required, and return that one. Any fault can end the others."""

        def run():
            command = self._simulation.start_command(**options)
            interrupt(command)
            self._simulation.until(lambda: not command.is_running, "the command ends")
            return is_done(command) and command

        if command := run() or run():
            return command
        with self._simulation.without_faults():  # so that no seed takes much longer than the others
            return self._simulation.until(run, "the command ends as required")

    def _until_refused(self, refusal, **options):
        self._repeat_command(lambda command: str(command.error) == SENTENCES[refusal], **options)

    def _until_resync(self, condition):
        def reached():
            resync = self._state().resync
            return resync and condition(resync) and resync

        return self._simulation.until(reached, "the resync advances")

    def _until_compared(self, cause, earlier):
        def finished():
            state = self._state()
            return not state.resync and state.outcome != earlier and state.outcome

        outcome = self._simulation.until(finished, f"the resync ({cause}) finishes")
        assert outcome.cause == cause, "another resync has finished"
        self._flush_wal()
        return outcome

    def _until_idle(self, source):
        """Wait until the workers have finished every resync that a slip has caused."""

        def is_idle():
            state = self._state()
            if not state or state.resync or not state.summary().is_filled:
                return False
            return state.complete and state.fit.source == state.outcome.source == source

        self._simulation.until(is_idle, "the copy recovers")
        self._flush_wal()

    def _settle(self):
        """Suspend the faults and the writes. The events alone must then make the copy equal."""
        services = self._services
        self._tables.commit_all()
        recorded = set(services.catalog.execute("SELECT event_id FROM outbox"))
        processed = "SELECT event_id FROM processed_messages WHERE outcome <> 'waiting'"
        with self._simulation.without_faults(self._tables.write):
            self._simulation.until(lambda: recorded <= set(services.store.execute(processed)), "the events arrive")
        assert not self._tables.differing(), "the copy differs"
        assert not services.store.value("SELECT count(*) FROM dead_letters")

    def _flush_wal(self):
        """Keep a later crash of the store from undoing what the history has observed."""
        self._services.store.execute("SELECT pg_logical_emit_message(true, '', '')")

    def _state(self, outbox=""):
        return next((state for state in self._services.states() if state.outbox == outbox), None)
