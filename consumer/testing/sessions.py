"""Run a handler on the connection of a Session that the test supplies in place of the consumer's own engine."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import sqlalchemy
from sqlalchemy.orm import Session

from consumer.handlers import Registered
from consumer.processing.aio.event_loop import run_in_this_thread
from consumer.processing.aio.tasks import OwningCall
from consumer.processing.calls.wrapper import Contained
from consumer.processing.failures.errors import brief
from consumer.processing.lending.adapters.own_engine import SessionBind, with_checked_endings
from consumer.processing.lending.adapters.sqlalchemy_engine import EngineDatabase, session_class_of
from consumer.processing.lending.invocation import HandlerInvocation
from outbox.errors import SettingsError


class SessionDatabase(EngineDatabase):
    """The connection of a synchronous Session, for one transaction."""

    is_own = True

    def __init__(self, session: Session) -> None:
        self._session = session
        self._has_own_work = session.in_transaction()
        try:
            session.flush()
            connection = session.connection()
        except sqlalchemy.exc.SQLAlchemyError as error:
            raise SettingsError(f"session: cannot begin a transaction: {brief(error)}") from error
        # As in a worker, the application's other sessions do not join. SQLite has no second connection for them.
        self.lends_to_engine = connection.dialect.name != "postgresql"
        super().__init__(connection.engine)
        self.test_connection = connection
        self.session_bind = SessionBind(self.engine, {})

    def close(self) -> None:
        """Commit what the rehearsal has kept, with any work of the test that the Session had before."""
        try:
            self._commit()
        except Exception:
            self._session.rollback()
            raise

    def _commit(self) -> None:
        session = self._session
        assert self.test_connection is not None
        if self._has_own_work or session.bind is self.test_connection:
            session.commit()
            return
        self.test_connection.connection.commit()  # the Session's commit would run the application's hooks again
        transaction = session.get_transaction()
        assert transaction is not None
        transaction.close()
        session.expire_all()

    def new_session(self, handler: Registered) -> Any:
        if not handler.asynchronous:
            return with_checked_endings(super().new_session(handler))
        from sqlalchemy.ext.asyncio import AsyncSession  # requires greenlet, which is optional

        kind = _over_blocking_driver(session_class_of(handler, AsyncSession))
        return with_checked_endings(kind(sync_session_class=lambda **_: kind.sync_session_class(self.session_bind)))


class SessionInvocation(HandlerInvocation):
    """Runs an async handler in this thread, since only that may use a connection to SQLite."""

    def _wait(self, call: OwningCall, work: Callable[[], Any]) -> Any:
        async def contained() -> object:
            with Contained():
                return await call.run(work())

        return run_in_this_thread(contained())


@cache
def _over_blocking_driver(base: Any) -> Any:
    """Replace the methods of an AsyncSession class that require an async driver's cursor."""

    def through_sync_session(name: str) -> Callable[..., Any]:
        async def method(self: Any, *arguments: Any, **options: Any) -> Any:
            return await self.run_sync(lambda session: getattr(session, name)(*arguments, **options))

        return method

    names = [name for name in ("execute", "exec") if hasattr(base, name)]  # the second is SQLModel's
    return type(base.__name__, (base,), {name: through_sync_session(name) for name in names})
