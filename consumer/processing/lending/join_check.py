"""Prove at startup that a handler's session joins the event's transaction.

The adapters rely on private parts of other libraries, which a new version or an add-on may change. The check begins a
transaction, and calls a trial handler in it. PostgreSQL must report that same transaction in the handler's session, and
after the session's commit. The transaction is then rolled back, and no hook runs.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable
from contextlib import closing, suppress
from importlib import metadata
from typing import Any

import psycopg

from consumer.handlers import Consumer, Registered
from consumer.ledger.session import IDENTIFY_TRANSACTION, identify_transaction
from consumer.processing.failures import errors
from consumer.processing.lending.adapters.sqlalchemy_engine import EngineDatabase
from consumer.processing.lending.database import Database, active_scope
from consumer.processing.lending.transactions import WorkerTransactions
from outbox.envelope import Envelope
from outbox.errors import SettingsError
from outbox.loggers import Logger

_log = Logger("consumer.process")

_LIBRARIES = (
    "SQLAlchemy",
    "Flask-SQLAlchemy",
    "Django",
    "asgiref",
    "psycopg",
    "psycopg2",
    "psycopg2-binary",
    "asyncpg",
)


class JoinCheck:
    """The check of one consumer's ``database``."""

    def __init__(self, consumer: Consumer, database: Database, transactions: WorkerTransactions) -> None:
        self._consumer = consumer
        self._database = database
        self._transactions = transactions

    def run(self) -> None:
        """Raise SettingsError unless the join is proven, or DatabaseUnavailable in an outage."""
        session_error = self._try(self._through_session)
        if session_error is None:
            return
        # The application's listeners may need a context, such as a tenant, that only a real event provides.
        if error := self._try(self._through_connection):
            cause = (
                f"a trial call failed with {errors.brief(error)}. If your own code raised this, such as a scoped "
                "session's scopefunc, make it work outside a request"
            )
            raise self._refusal(cause) from error
        _log.info(
            "consumer %s checked its database with a plain connection, because a session outside a handler failed: %s",
            self._consumer.name, errors.brief(session_error), extra={"action": "handler_advice"},
        )  # fmt: skip

    def _try(self, identify_and_commit: Callable[[], str]) -> Exception | None:
        """Call a function as a handler, and raise if it leaves the transaction. Return its error, if it has one."""
        transactions = self._transactions
        seen: list[str] = []
        failure = None
        transactions.connect()
        ours = identify_transaction(transactions.raw)
        invocation = transactions.trial_invocation(self._as_handler(lambda _event: seen.append(identify_and_commit())))
        try:
            invocation.call([Envelope(uuid.uuid4(), "", "startup check", b"", None)], overdue=lambda: None)
        except Exception as error:
            failure = error
        try:
            if failure and (errors.is_transient(failure) or not transactions.is_connected):
                raise errors.unavailable(failure) from failure
            with suppress(psycopg.errors.InFailedSqlTransaction):  # `failure` has aborted the transaction
                if invocation.escaped or identify_transaction(transactions.raw) != ours:
                    raise self._refusal("a session's commit ended that transaction") from failure
        finally:
            transactions.rollback()
            invocation.close(committed=None)  # runs neither commit nor rollback hooks
        if not seen:
            return failure
        if seen != [ours]:
            raise self._refusal("a session ran in another transaction")
        return None

    def _as_handler(self, function: Callable[[Envelope], None]) -> Registered:
        if self._database.serves_async_handlers and self._consumer.asynchronous:
            from asgiref.sync import sync_to_async  # as Django's async ORM does

            return Registered(sync_to_async(function), takes_session=False, asynchronous=True)
        return Registered(function, takes_session=False)

    def _through_session(self) -> str:
        if not isinstance(self._database, EngineDatabase):
            from django.db import connections, transaction

            alias = str(self._consumer.database)
            with transaction.atomic(alias):
                return _identify(connections[alias])
        scope = active_scope()
        assert scope is not None
        scope.open_session(Registered(self._through_session))
        # Name the engine, because the session may route reads to a replica.
        connection = scope.session.connection(bind_arguments={"bind": self._database.lending_engine})
        identity = _identify(connection.connection)
        scope.session.commit()
        return identity

    def _through_connection(self) -> str:
        if isinstance(self._database, EngineDatabase):
            connection: Any = self._database.lending_engine.raw_connection()
        else:
            from django.db import connections

            connection = connections[str(self._consumer.database)].connection
        with closing(connection):
            identity = _identify(connection)
            connection.commit()
        return identity

    def _refusal(self, cause: str) -> SettingsError:
        versions = []
        for name in _LIBRARIES:
            with suppress(metadata.PackageNotFoundError):
                versions.append(f"{name} {metadata.version(name)}")
        return SettingsError(
            f"consumer {self._consumer.name}: cannot prove that its handlers join the event's transaction: {cause}. "
            "Check for a recent upgrade of these libraries, or an add-on that replaces "
            f"their connections or transactions: {', '.join(versions)}"
        )


def _identify(connection: Any) -> str:
    """Identify the transaction of a DB-API connection."""
    with closing(connection.cursor()) as cursor:
        cursor.execute(IDENTIFY_TRANSACTION)
        return str(cursor.fetchone()[0])
