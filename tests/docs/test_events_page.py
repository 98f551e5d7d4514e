"""Call the function of docs/how-to/events.md that increments a version, from competing threads."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.support.snippets import shown

pytestmark = pytest.mark.long

PAGE = "docs/how-to/events.md"
THREADS = 4
CALLS = 100
WALLETS = "CREATE TABLE wallets AS SELECT 'w1' AS id, false AS closed, 0 AS version"
VERSIONS = "SELECT version FROM outbox ORDER BY position"
CONSECUTIVE = [(version,) for version in range(1, CALLS + 1)]


class Base(DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallets"
    id: Mapped[str] = mapped_column(primary_key=True)
    closed: Mapped[bool]
    version: Mapped[int]


def test_competing_sqlalchemy_sessions_take_consecutive_versions(outbox_engine):
    snippet = {"Wallet": Wallet}
    exec(shown(PAGE, "record"), snippet)  # noqa: S102 - the page's code

    def request(_):
        with Session(outbox_engine) as session, session.begin():
            wallet = session.get_one(Wallet, "w1")  # an earlier read, which the function must not reuse
            snippet["close"](session, wallet.id)

    with outbox_engine.begin() as connection:
        connection.exec_driver_sql(WALLETS)
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(request, range(CALLS)))
    with outbox_engine.connect() as connection:
        assert connection.exec_driver_sql(VERSIONS).fetchall() == CONSECUTIVE
