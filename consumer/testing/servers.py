"""The databases and the Redis keys of one test, and the settings with which relays and workers reach them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict

from consumer.handlers import Consumer
from consumer.processing.lending.startup import open_database
from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError
from outbox.postgres import connections
from outbox.settings import RelaySettings
from outbox.settings.application import configured_schema, stated_schema


class Servers:
    """The servers of one test.

    A consumer's ``database`` is used only if the tests have created it or will empty it. A relay on any other could
    take an application's real events, so that consumer gets `database_url`, and its worker reports the mismatch.

    Args:
        database_url: The test's own database.
        find_database: Returns the URL of the database with a given name, or None unless the tests have created it.
        is_flushed: Returns whether the database with a given Django alias is emptied after the test.

    Attributes:
        database_urls: The test's own database, and that of each consumer which the test has run.
    """

    def __init__(
        self,
        database_url: str,
        redis_url: str,
        key_prefix: str,
        find_database: Callable[[str], str | None],
        is_flushed: Callable[[str], bool],
    ) -> None:
        self.redis_url = redis_url
        self.key_prefix = key_prefix
        self.database_urls = {_name(database_url): database_url}
        self._own_url = database_url
        self._find_database = find_database
        self._is_flushed = is_flushed

    def add_database(self, consumer: Consumer) -> str:
        """Include a consumer's database in the test, and return its URL."""
        url = _database_url(consumer)
        name = _name(url)
        if name and name not in self.database_urls:
            if isinstance(consumer.database, str) and self._is_flushed(consumer.database):
                self.database_urls[name] = url
            elif created_url := self._find_database(name):
                self.database_urls[name] = created_url
        return self.database_urls.get(name, self._own_url)

    def is_foreign(self, consumer: Consumer) -> bool:
        """Return whether a consumer's ``database`` names a database that is not part of the test."""
        name = _name(_database_url(consumer))
        return bool(name) and name not in self.database_urls

    def consumer_fields(self, consumer: Consumer) -> dict[str, Any]:
        """Return the fields of `ConsumerSettings` that name the servers."""
        return self._fields(self.add_database(consumer), "CONSUMER_SCHEMA")

    def consumer_settings(self, consumer: Consumer) -> ConsumerSettings:
        """Return settings with which an empty `Worker.run_once` means that the worker is idle."""
        settings = ConsumerSettings(**self.consumer_fields(consumer), concurrency=1)
        # Validation refuses 0, at which `Worker.run` would spin. Redis rounds any other wait up to about 0.1 seconds.
        return settings.model_copy(update={"block_seconds": 0.0})

    def relay_settings(self) -> list[RelaySettings]:
        """Return the settings of each database's relay. Further outboxes have names, so that they can share a topic."""
        settings = []
        for number, url in enumerate(self.database_urls.values(), start=1):
            fields = self._fields(url, "OUTBOX_SCHEMA")
            if url != self._own_url:
                fields["name"] = f"database{number}"
            settings.append(RelaySettings(**fields))
        return settings

    def latest_types(self) -> list[str]:
        """Return the topics and types of the last events of each outbox."""
        query = sql.SQL("SELECT topic, type FROM {}.outbox ORDER BY position DESC LIMIT 10")
        found = []
        for url in self.database_urls.values():
            with connect(url) as connection:
                rows = connection.execute(query.format(sql.Identifier(configured_schema("OUTBOX_SCHEMA")))).fetchall()
            found += [f"{type} on {topic}" for topic, type in reversed(rows)]
        return list(dict.fromkeys(found))

    def _fields(self, database_url: str, schema_variable: str) -> dict[str, Any]:
        fields = {"database_url": database_url, "redis_url": self.redis_url, "key_prefix": self.key_prefix}
        if schema := stated_schema(schema_variable):  # Django's setting may state it
            fields["schema_name"] = schema
        return fields


def connect(url: str) -> psycopg.Connection[Any]:
    """Open an autocommit connection to one of the test's databases."""
    return connections.connect(url, "outbox_run", autocommit=True)


def _database_url(consumer: Consumer) -> str:
    """Return the URL of a consumer's ``database``, or an empty string."""
    if consumer.database is not None:
        with suppress(SettingsError):  # its lifespan may configure it, and otherwise its worker raises this again
            return open_database(consumer.database).url()
    return ""


def _name(url: str) -> str:
    return str(conninfo_to_dict(url.replace("postgresql+psycopg:", "postgresql:", 1)).get("dbname", ""))
