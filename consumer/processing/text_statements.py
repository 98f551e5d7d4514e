"""A shortcut for ``Execute(text(...), {...})`` that avoids the CPU cost of Session.execute."""

from __future__ import annotations

from functools import lru_cache

import sqlalchemy
from sqlalchemy.orm import Session
from sqlalchemy.types import NullType


def driver_sql(statement: object, session: Session, connection: sqlalchemy.Connection) -> str | None:
    """Return the statement as psycopg takes it, or None if SQLAlchemy would do more than pass it on.

    SQLAlchemy does more if a parameter has a type or a default, or if the application observes statements.
    """
    if type(statement) is not sqlalchemy.TextClause or statement.get_execution_options():
        return None
    if _is_observed(session, connection) or not all(map(_is_plain_parameter, statement.get_children())):
        return None
    return _compile(statement.text, connection.dialect)


def _is_plain_parameter(element: object) -> bool:
    return (
        isinstance(element, sqlalchemy.BindParameter)
        and isinstance(element.type, NullType)
        and element.required
        and not (element.expanding or element.literal_execute)
    )


def _is_observed(session: Session, connection: sqlalchemy.Connection) -> bool:
    # SQLAlchemy has no documented way to ask whether an event has listeners.
    orm, core = session.dispatch, connection.dispatch
    return bool(
        type(session).execute is not Session.execute
        or (orm.do_orm_execute or orm.after_begin or orm.after_transaction_create or orm.after_transaction_end)
        or (orm.after_rollback or orm.after_soft_rollback)
        or (core.before_execute or core.after_execute or core.before_cursor_execute or core.after_cursor_execute)
        or connection.engine.echo
    )


@lru_cache(maxsize=1024)
def _compile(text: str, dialect: sqlalchemy.Dialect) -> str:
    return str(sqlalchemy.text(text).compile(dialect=dialect))
