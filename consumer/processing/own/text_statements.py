"""A shortcut for ``Execute(text(...), {...})`` that avoids the CPU cost of Session.execute."""

from __future__ import annotations

from functools import lru_cache

import sqlalchemy
from sqlalchemy.orm import Session
from sqlalchemy.types import NullType

from consumer.processing.own.sessions import has_statement_listeners


def driver_sql(statement: object, session: Session, connection: sqlalchemy.Connection) -> str | None:
    """Return the statement as psycopg takes it, or None if SQLAlchemy would do more than pass it on.

    SQLAlchemy does more if a parameter has a type or a default, or if the application observes statements.
    """
    if type(statement) is not sqlalchemy.TextClause or statement.get_execution_options():
        return None
    if has_statement_listeners(session, connection) or not all(map(_is_plain_parameter, statement.get_children())):
        return None
    return _compile(statement.text, connection.dialect)


def _is_plain_parameter(element: object) -> bool:
    return (
        isinstance(element, sqlalchemy.BindParameter)
        and isinstance(element.type, NullType)
        and element.required
        and not (element.expanding or element.literal_execute)
    )


@lru_cache(maxsize=1024)
def _compile(text: str, dialect: sqlalchemy.Dialect) -> str:
    return str(sqlalchemy.text(text).compile(dialect=dialect))
