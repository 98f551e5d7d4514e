"""An application with its own engine on a `Bank`, for consumers with ``database=``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import sqlalchemy
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.util import greenlet_spawn

from consumer import Consumer
from consumer.processing.processor import Processor
from tests.support.bank import ADD_NOTE, Bank, delivery

SYNC_DRIVERS = ("psycopg", "psycopg2")
ASYNC_DRIVERS = ("psycopg_async", "asyncpg")


class Application:
    """Its `engine` and `Session` are synchronous. On an async driver, handlers use them in a greenlet."""

    def __init__(self, bank: Bank, driver: str, url: str | None = None, **options: Any) -> None:
        self.bank, self.driver, self.is_async = bank, driver, driver in ASYNC_DRIVERS
        address = sqlalchemy.make_url(url or bank.url).set(drivername=f"postgresql+{driver}")
        if self.is_async:
            self.async_engine = create_async_engine(address, **options)
            self.engine, self.database = self.async_engine.sync_engine, async_sessionmaker(self.async_engine)
            self.Session = sessionmaker(self.engine)
        else:
            self.engine = sqlalchemy.create_engine(address, **options)
            self.database = self.Session = sessionmaker(self.engine)
            bank.callback(self.engine.dispose)

    def consumer(self, **options: Any) -> Consumer:
        return Consumer("bank", **{"topics": ["bank"], "database": self.database} | options)

    def adapted(self, function: Callable[..., object]) -> Callable[..., object]:
        """Return a handler for this driver from a synchronous function that takes no session."""

        async def in_greenlet(*arguments: object) -> object:
            return await greenlet_spawn(function, *arguments[: function.__code__.co_argcount])

        return in_greenlet if self.is_async else function

    def add_note(self, body: object) -> None:
        """A service function that opens and commits its own session."""
        with self.Session() as session:
            session.execute(ADD_NOTE, {"body": str(body)})
            session.commit()

    def run(self, *functions: Callable[..., object], **options: Any) -> list[Any]:
        """Process one event for each function, which takes only the event. The options are those of `Consumer.on`."""
        return run(self.bank, self.consumer(), *map(self.adapted, functions), **options)


def processor(bank: Bank, consumer: Consumer) -> Processor:
    created = Processor(consumer, bank.engine())
    bank.callback(created.close)
    return created


def run(bank: Bank, consumer: Consumer, *handlers: Callable[..., object], **options: Any) -> list[Any]:
    """Process one event per handler, as one group."""
    register = partial(consumer.job if consumer.has_queues else consumer.on, **options)
    for number, handler in enumerate(handlers):
        register(f"type{number}")(handler)
    return processor(bank, consumer).process([delivery(f"type{n}", n) for n in range(len(handlers))])


def error(bank: Bank) -> str:
    """Return the error of the only waiting event."""
    [text] = bank.column("SELECT error FROM message_failures")
    return text
