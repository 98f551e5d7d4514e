"""dogpile.cache, updated by a Session's hooks. The oracle is the same function in one transaction, without a worker."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from dogpile.cache import make_region
from sqlalchemy import event

from tests.consumer.processing.application import Application, run
from tests.support.bank import TABLES, Bank, Wallet


@pytest.fixture
def shared_tables():
    return TABLES


@pytest.fixture
def app(database_url):
    with Bank(database_url) as bank:
        yield Application(bank, "psycopg")


def in_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


class Account:
    """A wallet with a cached balance. Its first deposit fails, and another thread reads during each one."""

    def __init__(self, app, wallet, recipe):
        self.app = app
        self.wallet = wallet
        self.recipe = recipe
        self.region = make_region().configure("dogpile.cache.memory")
        self.seen = []

    def balance(self, session):
        return self.region.get_or_create("balance", lambda: session.get(Wallet, self.wallet).balance)

    def read(self):
        with self.app.Session() as session:
            return self.balance(session)

    def invalidate(self, _session=None):
        self.region.delete("balance")

    def refresh(self):
        self.invalidate()
        self.read()

    def deposit(self, session):
        wallet = session.get(Wallet, self.wallet)
        wallet.balance = self.balance(session) + 10
        session.flush()
        if self.recipe == "refresh in a thread":
            event.listen(session, "after_commit", lambda _: in_thread(self.refresh))
        else:
            event.listen(session, "after_commit", self.invalidate)
        if self.recipe == "cache uncommitted values":
            event.listen(session, "after_rollback", self.invalidate)
            self.invalidate()
            self.balance(session)

    def notify(self):
        self.seen.append(in_thread(self.read))
        if len(self.seen) == 1:
            raise ConnectionError


@pytest.mark.long
@pytest.mark.parametrize("recipe", ["invalidate", "refresh in a thread", "cache uncommitted values"])
@pytest.mark.parametrize("opens_session", [False, True])
def test_deposits_match_a_direct_call(app, recipe, opens_session):
    direct = Account(app, 1, recipe)
    for _ in range(3):
        with suppress(ConnectionError), app.Session.begin() as session:
            direct.deposit(session)
            direct.notify()

    def with_given_session(_, session):
        handled.deposit(session)
        handled.notify()

    def with_own_session(_):
        with app.Session.begin() as session:
            handled.deposit(session)
        handled.notify()

    handled = Account(app, 2, recipe)
    handler = with_own_session if opens_session else with_given_session
    assert run(app.bank, app.consumer(), handler, handler, handler) == ["retry", "applied", "applied"]
    assert app.bank.column("SELECT balance FROM wallets WHERE id < 3 ORDER BY id") == [20, 20]
    assert handled.read() == direct.read() == 20
    assert handled.seen == direct.seen
