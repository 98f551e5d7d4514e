"""The connections of a SQLAlchemy Session's transaction, of which SQLAlchemy has no public list."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from sqlalchemy import Connection, Engine, Transaction
    from sqlalchemy.orm import Session

#: A connection, its transaction, whether the Session commits that, and whether it closes the connection.
Entry: TypeAlias = "tuple[Connection, Transaction, bool, bool]"


def entries(session: Session) -> dict[Any, Entry]:
    """Return the map of the Session's transaction, which has each entry under its connection and under its engine."""
    return getattr(session.get_transaction(), "_connections", {})


def replace_entries(session: Session, replacement: dict[Any, Entry]) -> None:
    """Make the Session's open transaction use another map."""
    transaction: Any = session.get_transaction()
    transaction._connections = replacement


def open_connections(session: Session) -> set[Connection]:
    """Return the connections of the Session's transaction. ``Session.connection`` would open those not in use."""
    return {entry[0] for entry in entries(session).values()}


def ends_transaction(entry: Entry) -> bool:
    """Return whether the Session ends the transaction of the entry's connection, which it may only have joined."""
    connection, transaction, is_committed_by_session, _ = entry
    return is_committed_by_session and transaction is connection.get_transaction()


def flushed_engines(session: Session) -> set[Engine]:
    """Return the engines of the objects that the transaction has saved or deleted, and that are still in use."""
    mappers: set[Any] = set()
    transaction: Any = session.get_nested_transaction() or session.get_transaction()
    while transaction is not None:
        mappers.update(state.mapper for state in (*transaction._new, *transaction._dirty, *transaction._deleted))
        transaction = transaction.parent
    engines = set()
    for mapper in mappers:
        with suppress(Exception):  # a subclass may need more than the mapper, as for sharding
            engines.add(session.get_bind(mapper).engine)
    return engines


def listen(connection: Connection, event: str, listener: Callable[..., None]) -> None:
    """In SQLAlchemy 2.0.30, ``event.listen`` rejects the connections of ``engine.execution_options()``."""
    from sqlalchemy.event.registry import _EventKey

    _EventKey(connection, event, listener, connection).listen()
