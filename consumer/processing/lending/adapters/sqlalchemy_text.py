"""A shortcut for ``Execute(text(...), {...})`` that avoids the CPU cost of a Session's transaction."""

from __future__ import annotations

from functools import lru_cache

import sqlalchemy
from sqlalchemy.orm import Session
from sqlalchemy.types import NullType

from consumer.handlers import request_commits


def driver_sql(statement: object, session: Session, engine: sqlalchemy.Engine) -> str | None:
    """Return the statement as the driver takes it, or None if SQLAlchemy would do more than pass it on and commit.

    SQLAlchemy does more if a parameter has a type or a default, or if the application observes or routes statements.
    """
    if type(statement) is not sqlalchemy.TextClause or statement.get_execution_options():
        return None
    if not all(map(_is_plain_parameter, statement.get_children())):
        return None
    if not (_is_plain_session(session, engine) and _is_plain_engine(engine)):
        return None
    return _compile(statement.text, engine.dialect)


def _is_plain_parameter(element: object) -> bool:
    return (
        isinstance(element, sqlalchemy.BindParameter)
        and isinstance(element.type, NullType)
        and element.required
        and not (element.expanding or element.literal_execute)
    )


def _is_plain_session(session: Session, engine: sqlalchemy.Engine) -> bool:
    kind = type(session)
    if (kind.execute, kind.get_bind, kind.commit) != (Session.execute, Session.get_bind, Session.commit):
        return False
    if session.in_transaction() or session.bind is not engine or getattr(session, "execution_options", None):
        return False
    # SQLAlchemy has no documented way to ask whether an event has listeners.
    events = session.dispatch
    if events.do_orm_execute or events.after_commit or events.after_transaction_end:
        return False
    if events.after_rollback or events.after_soft_rollback:
        return False
    after_begin = [listener for listener in events.after_begin if listener is not request_commits.on_begin]
    # `install_listeners` adds one to each of these.
    return len(events.after_transaction_create) == len(after_begin) == len(events.before_commit) == 1


def _is_plain_engine(engine: sqlalchemy.Engine) -> bool:
    if engine._has_events or engine.echo or engine.get_execution_options():
        return False
    pool = engine.pool.dispatch
    if pool.checkout or pool.reset or pool.checkin:
        return False
    return len(engine.dialect.dispatch.do_execute) == 1  # that of `install_listeners`


@lru_cache(maxsize=1024)
def _compile(text: str, dialect: sqlalchemy.Dialect) -> str:
    return str(sqlalchemy.text(text).compile(dialect=dialect))
