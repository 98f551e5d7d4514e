"""Random handlers have the same effects as in a plain loop with one transaction per event.

An event's payload lists its handler's steps. Steps log what they read, so leaked state shows even if no row differs.
"""

import asyncio
import itertools
import random
from contextlib import suppress

import psycopg
import pytest
from sqlalchemy import NullPool, exc, insert, text
from sqlalchemy.event import listen, listens_for
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from consumer import Consumer, Execute
from consumer.processing.processor import Processor
from tests.support.bank import ADD_NOTE, ADD_ORPHAN, CREDIT, Bank, Entry, Note, Wallet, delivery

SQL_STEPS = {
    "credit": "UPDATE wallets SET balance = balance + %(amount)s WHERE id = %(wallet)s RETURNING balance",
    "entry": "INSERT INTO entries (wallet_id, amount) VALUES (%(wallet)s, %(amount)s)",
    "note": "INSERT INTO notes (body) VALUES (%(amount)s)",
    "search_path": "SET LOCAL search_path = tenant, public",
    "role": "SET LOCAL ROLE pg_monitor",
    "time_zone": "SET LOCAL TimeZone = 'Asia/Riyadh'",
    "immediate": "SET CONSTRAINTS ALL IMMEDIATE",
    "temporary": "CREATE TEMPORARY TABLE scratch ON COMMIT DROP AS SELECT * FROM wallets",
    "advisory": "SELECT pg_advisory_xact_lock(%(wallet)s)",
    "inspect": """
        SELECT current_user, current_setting('search_path'), current_setting('TimeZone'), to_regclass('scratch'),
            current_setting('lock_timeout'), current_setting('synchronous_commit'),
            (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
    """,
}
FAILING_SQL = {"orphan": ADD_ORPHAN.text, "conflict": "INSERT INTO wallets VALUES (1, 0)", "typo": "TABLE missing"}
STATEMENTS = SQL_STEPS | FAILING_SQL
RAW_STEPS = [*SQL_STEPS, "inspect", "savepoint"]
SESSION_STEPS = [*RAW_STEPS, "orm_credit", "orm_credit", "orm_append", "orm_remove", "translate", "hooks"]


def generate(seed):
    rng, deliveries = random.Random(seed), []
    for number in range(60):
        kind = rng.choice(["orm", "orm", "orm", "commits", "execute", "execute", "raw", "raw_execute", "async"])
        steps = rng.sample(RAW_STEPS if "raw" in kind else SESSION_STEPS, rng.randint(1, 5))
        if "temporary" in steps and "role" in steps:
            steps.remove("role")  # commit() drops the table with SQL, which only its owner may do
        if "execute" in kind and rng.random() < 0.6:
            steps = []  # only a handler's sole statement is pipelined
        if rng.random() < 0.2:
            steps.insert(rng.randint(0, len(steps)), rng.choice([*FAILING_SQL, "raise"]))
        values = {"wallet": 404 if rng.random() < 0.07 else rng.randint(1, 3), "amount": number}
        deliveries.append(delivery(kind, {"steps": steps, "values": values}, key=rng.choice("abc")))
        if rng.random() < 0.15:
            deliveries.append(rng.choice(deliveries))
    return deliveries


class Application:
    """The handlers, and a log of what they read."""

    def __init__(self):
        self.log = []
        self.loaded = []  # keeps objects in the weak identity map, where a shared Session would find them stale
        self.handlers = {name[3:]: getattr(self, name) for name in dir(self) if name.startswith("on_")}

    def steps(self, event):
        self.log.append(("call", event.type, event.payload))
        for step in event.payload["steps"]:
            if step == "raise":
                raise ValueError
            yield step, event.payload["values"]

    def on_raw(self, event, connection):
        for step, values in self.steps(event):
            if step == "savepoint":
                with suppress(psycopg.IntegrityError), connection.transaction():
                    connection.execute(STATEMENTS["credit"], values)
                    connection.execute(STATEMENTS["conflict"])
            elif (cursor := connection.execute(STATEMENTS[step], values)).description:
                self.log.append(cursor.fetchall())

    def on_raw_execute(self, event, connection):
        self.on_raw(event, connection)
        return Execute(STATEMENTS["entry"], event.payload["values"])

    def on_orm(self, event, session):
        for step, values in self.steps(event):
            if step not in STATEMENTS:
                getattr(self, step)(session, **values)
            elif (result := session.connection().exec_driver_sql(STATEMENTS[step], values)).returns_rows:
                self.log.append(result.all())

    def on_commits(self, event, session):
        with session:
            self.on_orm(event, session)
            session.commit()

    def on_execute(self, event, session):
        self.on_orm(event, session)
        return Execute(CREDIT, event.payload["values"])

    async def on_async(self, event, session):
        await session.run_sync(lambda sync: self.on_orm(event, sync))
        await session.flush()
        await session.execute(ADD_NOTE, {"body": "async"})

    def load(self, session, wallet):
        self.loaded.append(found := session.get_one(Wallet, wallet))
        self.log.append((found.balance, [entry.amount for entry in found.entries]))
        return found

    def orm_credit(self, session, wallet, amount):
        self.load(session, wallet).balance += amount

    def orm_append(self, session, wallet, amount):
        self.load(session, wallet).entries.append(Entry(amount=amount))

    def orm_remove(self, session, wallet, amount):
        del self.load(session, wallet).entries[:1]

    def translate(self, session, wallet, amount):
        session.flush()
        session.connection().execution_options(schema_translate_map={None: "tenant"})
        session.execute(insert(Note).values(body=str(amount)))

    def savepoint(self, session, wallet, amount):
        with suppress(exc.IntegrityError), session.begin_nested():
            self.orm_credit(session, wallet, amount)
            session.flush()
            session.execute(text(STATEMENTS["conflict" if amount % 2 else "time_zone"]))

    def hooks(self, session, wallet, amount):
        session.add(Note(body=f"audited {amount}"))
        listen(session, "before_commit", lambda _: session.add_all([Note(body="audit") for _ in session.new]))

        @listens_for(session, "after_commit")
        def committed(_):
            if not session.in_nested_transaction():  # SQLAlchemy also fires this event when a savepoint is released
                self.log.append(("committed", amount))


def plain_loop(bank, deliveries):
    application = Application()
    engine, outcomes, seen = bank.engine(None), [], set()
    async_engine = create_async_engine(
        "postgresql+psycopg://", async_creator=lambda: psycopg.AsyncConnection.connect(bank.url), poolclass=NullPool
    )

    async def handle_async(event):
        async with AsyncSession(async_engine) as session, session.begin():
            await application.on_async(event, session)

    def handle(event):
        with Session(engine) as session, session.begin():
            session.execute(text("SELECT"))  # sends BEGIN, so that connection.transaction() is a savepoint
            target = session.connection().connection.driver_connection if "raw" in event.type else session
            if last := application.handlers[event.type](event, target):
                session.flush()
                target.execute(last.statement, last.parameters)

    for event in (each.event() for each in deliveries):
        if event.id in seen:
            outcomes.append("duplicate")
            continue
        seen.add(event.id)
        try:
            asyncio.run(handle_async(event)) if event.type == "async" else handle(event)
            outcomes.append("applied")
        except (ValueError, psycopg.Error, exc.DBAPIError, exc.NoResultFound):
            outcomes.append("retry")
    return application.log, outcomes, dump_and_reset(bank)


def consume(bank, deliveries, batch_size, prepare_threshold):
    application = Application()
    consumer = Consumer(f"bank-{batch_size}-{prepare_threshold}", topics=["bank"])
    for kind, handler in application.handlers.items():
        consumer.on(kind, raw="raw" in kind)(handler)
    processor, outcomes = Processor(consumer, bank.engine(prepare_threshold)), []
    for start in range(0, len(deliveries), batch_size):
        outcomes += processor.process(deliveries[start : start + batch_size])
    processor.close()
    return application.log, outcomes, dump_and_reset(bank)


def dump_and_reset(bank: Bank):
    dump = {name: bank.rows(f"TABLE {name} ORDER BY id") for name in ("wallets", "entries", "notes", "tenant.notes")}
    bank.connection.execute("TRUNCATE entries, notes, tenant.notes RESTART IDENTITY; UPDATE wallets SET balance = 0")
    return dump


@pytest.mark.core
@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 12))])
def test_consumer_matches_a_plain_loop(bank, seed):
    deliveries = generate(seed)
    expected = plain_loop(bank, deliveries)
    assert expected[1].count("applied") > expected[1].count("retry") > 0
    sizes, thresholds = (1, 2, 7, len(deliveries)), (None, (2, 5, 0)[seed % 3])
    # The extended seeds run every combination.
    combinations = itertools.product(sizes, thresholds) if seed else zip(sizes, itertools.cycle(thresholds))
    for batch_size, prepare_threshold in combinations:
        actual = consume(bank, deliveries, batch_size, prepare_threshold)
        for ours, theirs in zip(actual, expected, strict=True):
            assert ours == theirs, f"{batch_size=}, {prepare_threshold=}"
