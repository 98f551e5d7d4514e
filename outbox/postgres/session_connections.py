"""The connections of a SQLAlchemy Session's transaction, of which SQLAlchemy has no public list."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from sqlalchemy import Connection, Engine, Transaction, Update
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
            engines.add(_flush_bind(session, mapper=mapper).engine)
    return engines


def write_bind(session: Session) -> Engine | Connection:
    """Return the bind for a write that belongs to no model. A routing Session sends reads to another.

    Raises:
        UnboundExecutionError: The Session has no default bind.
    """
    with suppress(Exception):  # a subclass may expect a mapper with every write
        return _flush_bind(session, clause=_any_write())
    return session.get_bind()


def _flush_bind(session: Session, **arguments: Any) -> Engine | Connection:
    """Call ``get_bind`` as a flush does. The routing Session in SQLAlchemy's manual tests this flag."""
    was_flushing = session._flushing
    session._flushing = True
    try:
        return session.get_bind(**arguments)
    finally:
        session._flushing = was_flushing


@cache
def _any_write() -> Update:
    """Return a statement that is never executed. Some routing Sessions recognize only UPDATE and DELETE as writes."""
    from sqlalchemy import MetaData, Table

    return Table("outbox", MetaData()).update()


def listen(connection: Connection, event: str, listener: Callable[..., None]) -> None:
    """In SQLAlchemy 2.0.30, ``event.listen`` rejects the connections of ``engine.execution_options()``."""
    from sqlalchemy.event.registry import _EventKey

    _EventKey(connection, event, listener, connection).listen()
