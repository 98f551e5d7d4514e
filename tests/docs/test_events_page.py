"""Call the functions of docs/how-to/events.md that increment a version, from competing threads."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.support.django_project import DjangoProject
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


DJANGO_MODEL = """
from django.db import models

class Wallet(models.Model):
    id = models.TextField(primary_key=True)
    closed = models.BooleanField()
    version = models.IntegerField()

    class Meta:
        db_table = "wallets"
"""


def test_competing_django_requests_take_consecutive_versions(tmp_path, database_url, redis_url, prefix):
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as site:
        site.sql(WALLETS)
        site.write("apps/shop/models.py", DJANGO_MODEL + shown(PAGE, "django"))
        site.shell(f"""
            from concurrent.futures import ThreadPoolExecutor
            from shop.models import close
            list(ThreadPoolExecutor({THREADS}).map(close, ["w1"] * {CALLS}))
        """)
        assert site.sql(VERSIONS) == CONSECUTIVE
