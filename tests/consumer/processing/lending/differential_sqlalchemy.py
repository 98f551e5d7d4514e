"""SQLAlchemy's sessions and connections as the actors of `tests.consumer.processing.lending.differential`."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from consumer.processing.aio.event_loop import run_on_loop
from tests.consumer.processing.lending.differential import SQL, Actor, Application, Log, Step


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    id: Mapped[int] = mapped_column(primary_key=True)
    actor: Mapped[int]
    code: Mapped[int | None]


class ConnectionActor(Actor):
    """A Core connection, which is opened again after it was closed."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect, self._target = connect, None

    def perform(self, step: Step) -> object:
        target = self._target = self._target or self._connect()
        savepoint = target.get_nested_transaction()
        match step.operation:
            case operation if operation in SQL:
                result = target.execute(sa.text(step.sql))
                return list(map(tuple, result)) if result.returns_rows else result.rowcount
            case "bound_set_config":
                return target.scalar(sa.select(sa.func.set_config("app.tenant", f"t{step.key}", True)))
            case "savepoint":
                target.begin_nested()
            case "release" if savepoint:
                savepoint.commit()
            case "rollback_to" if savepoint:
                savepoint.rollback()
            case "commit" | "rollback":
                getattr(target, step.operation)()
            case "close":
                self._target = None
                target.close()
            case "add" | "save" | "save_duplicate":
                self._add(step, code=0 if step.operation == "save_duplicate" else None)
            case "remember":
                self._remember(step.key)
        return None

    def _add(self, step: Step, code: int | None) -> None:
        rows = [{"id": step.key + offset, "actor": step.actor, "code": code} for offset in (0, 100)]
        self._target.execute(sa.insert(Item), rows if step.operation == "add" else rows[0])

    def _remember(self, key: int) -> None:
        """Leave work for the hooks."""


class SessionActor(ConnectionActor):
    """A Session whose hooks pass state in the ways that applications do."""

    def __init__(self, session: Any, number: int, log: Log, chance: random.Random) -> None:
        super().__init__(lambda: session)
        self._session, self._number, self._log = session, number, log
        self._clears_in_place, self._forgets_on_rollback = chance.random() < 0.5, chance.random() < 0.7
        self._skips_savepoints = chance.random() < 0.5
        session.autoflush, session.expire_on_commit = chance.random() < 0.5, chance.random() < 0.5
        session.tags, session.added = set(), None
        self._has_begun = self._has_early_work = self._has_committed = False
        for name in ("after_transaction_create", "before_commit", "after_flush", "after_commit", "after_rollback"):
            sa.event.listen(session, name, getattr(self, f"_{name}"))

    @property
    def has_unflushed(self) -> bool:
        return bool(self._session.new)

    def perform(self, step: Step) -> object:
        try:
            return super().perform(step)
        except sa.exc.SQLAlchemyError:
            # Assigning a value that is already there cannot be observed, unless a successful commit had left it.
            self._session.info.pop("committing", None)
            raise

    def _add(self, step: Step, code: int | None) -> None:
        self._session.add(Item(id=step.key, actor=step.actor, code=code))
        if step.operation != "add":
            self._session.flush()

    def _remember(self, key: int) -> None:
        self._session.info.setdefault("mails", []).append(key)
        self._session.tags.add(key)
        self._has_early_work |= not self._has_begun

    def _after_transaction_create(self, _session: Any, _transaction: object) -> None:
        self._has_begun = True

    def _before_commit(self, session: Any) -> None:
        self._log.steps.append(("before_commit", self._number))
        session.added = {"ids": sorted(item.id for item in session.new)}
        session.info["committing"] = True

    def _after_flush(self, session: Any, _context: object) -> None:
        session.info.setdefault("flushed", {}).update({item.id: item.actor for item in session.new})

    def _after_commit(self, session: Any) -> None:
        self._has_committed = True
        if self._skips_savepoints and session.in_nested_transaction():
            return
        state = (session.added, session.info.pop("committing", False), *self._take(session))
        self._log.hooks.append((self._number, session.in_nested_transaction(), *state))
        session.added = None

    def _after_rollback(self, session: Any) -> None:
        """Log no state, which includes the work of released savepoints. `test_listener_state` compares it."""
        self._log.steps.append(("after_rollback", self._number))
        if self._forgets_on_rollback:
            self.has_ambiguous_work |= self._has_early_work and self._has_committed
            self._take(session)

    def _take(self, session: Any) -> list[list[int]]:
        containers = [session.info.get("mails", []), session.info.get("flushed", {}), session.tags]
        taken = list(map(sorted, containers))
        if self._clears_in_place:
            for container in containers:
                container.clear()
        else:
            session.info.pop("mails", None)
            session.info.pop("flushed", None)
            session.tags = set()
        return taken


class SqlalchemyApplication(Application):
    """An async engine is driven through its synchronous API in a greenlet, as AsyncSession does."""

    def __init__(self, url: str, driver: str) -> None:
        url = url.replace("postgresql://", f"postgresql+{driver}://")
        self._is_async = driver in ("psycopg_async", "asyncpg")
        engine = create_async_engine(url) if self._is_async else sa.create_engine(url)
        self.database = (async_sessionmaker if self._is_async else sessionmaker)(engine)
        self._engine = getattr(engine, "sync_engine", engine)
        self._autocommit = self._engine.execution_options(isolation_level="AUTOCOMMIT")

    def actors(self, seed: int, log: Log, session: Any = None) -> list[Actor]:
        chance, actors = random.Random(f"actors {seed}"), []
        for number in range(chance.choice([1, 2, 2, 3, 3, 4])):
            if engine := chance.choice([None, None, None, self._engine, self._autocommit]):
                actors.append(ConnectionActor(engine.connect))
            else:
                own = session if session and number == 0 else Session(self._engine)
                actors.append(SessionActor(own, number, log, chance))
        return actors

    def call(self, function: Callable[[], None]) -> None:
        if self._is_async:
            run_on_loop(sa.util.greenlet_spawn(function))
        else:
            function()

    def handler(self, function: Callable[[Any], None]) -> Callable[..., object]:
        async def handle(event: object, session: Any) -> None:
            await session.run_sync(function)

        return handle if self._is_async else super().handler(function)

    def close(self) -> None:
        self.call(self._engine.dispose)
