"""The SQLAlchemy stacks."""

import asyncio
import os
import uuid
from contextlib import nullcontext

import addon
import log_table
import wallets
from effects import SQL, effect
from login import password
from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, separate_transaction
from outbox import Job, record, record_async

CODE = os.environ["CODE"]
DRIVER = CODE if CODE in ("psycopg2", "asyncpg") else "psycopg"
URL = f"postgresql+{DRIVER}://{{DB_USER}}:{password()}@127.0.0.1:{{DB_PORT}}/{{DB_NAME}}".format_map(os.environ)
#: Each driver's way to prepare no shared statements behind PgBouncer.
POOLED = {
    "psycopg": {"prepare_threshold": None},
    "asyncpg": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: f"statement_{uuid.uuid4().hex}",
    },
}
OPTIONS = {"connect_args": POOLED.get(DRIVER, {}) if os.environ["ROUTE"] == "pgbouncer" else {}}


def use_current_password(_dialect, _record, _arguments, parameters):
    parameters["password"] = password()


if CODE == "flask":
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=URL, SQLALCHEMY_ENGINE_OPTIONS=OPTIONS)
    database = SQLAlchemy(app)
    with app.app_context():
        event.listen(database.engine, "do_connect", use_current_password)
elif CODE == "asyncpg":
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

    engine = create_async_engine(URL, **OPTIONS)
    event.listen(engine.sync_engine, "do_connect", use_current_password)
    database = async_sessionmaker(engine)
elif CODE in ("psycopg", "psycopg2"):
    engine = create_engine(URL, **OPTIONS)
    event.listen(engine, "do_connect", use_current_password)
    database = sessionmaker(engine)
else:
    database = None


def store_log(row):
    if CODE == "flask":
        with app.app_context():
            _insert_log(database.session, row)
    else:
        intent = nullcontext() if LogSession is database else separate_transaction()
        with intent, LogSession() as session:
            _insert_log(session, row)


def _insert_log(session, row):
    session.execute(text(log_table.COUNT))
    session.execute(text(log_table.INSERT), row)
    session.commit()


if addon.NAME == "logs":
    LogSession = database
    if CODE not in ("psycopg", "psycopg2"):  # a log handler needs a synchronous engine
        log_url = URL.replace("asyncpg", "psycopg", 1)
        log_engine = create_engine(log_url, connect_args=POOLED["psycopg"])
        event.listen(log_engine, "do_connect", use_current_password)
        LogSession = sessionmaker(log_engine)
    log_table.install(store_log)

orders = Consumer("orders", topics=["orders", "effects"], database=database)
orders.keep_copy("copied_effects", topic="effects", type="effect")
billing = Consumer("billing", queues=["billing"], database=database)


def sessions(given):
    """Return what opens a deposit's sessions. With a sessionmaker, the deposit opens and commits its own."""
    if CODE in ("psycopg", "psycopg2", "asyncpg"):
        return database.begin
    return lambda: nullcontext(given)


if CODE in ("asyncpg", "own_async"):

    @orders.lifespan
    async def lifespan():
        addon.instrument_loop()
        yield

    @orders.on("paid")
    async def paid(event, session):
        await wallets.deposit_async(sessions(session), event.payload)

    @orders.on("placed")
    async def placed(event, session):
        await session.execute(text(SQL), effect("placed", event.payload))
        await record_async(session, Job(queue="billing", type="invoice", payload=event.payload))

    @billing.job("invoice")
    async def invoice(job, session):
        await session.execute(text(SQL), await asyncio.to_thread(effect, "invoiced", job.payload))

else:

    @orders.on("paid")
    def paid(event, session):
        wallets.deposit(sessions(session), event.payload)

    @orders.on("placed")
    def placed(event, session):
        session.execute(text(SQL), effect("placed", event.payload))
        record(session, Job(queue="billing", type="invoice", payload=event.payload))

    @billing.job("invoice")
    def invoice(job, session):
        session.execute(text(SQL), effect("invoiced", job.payload))
