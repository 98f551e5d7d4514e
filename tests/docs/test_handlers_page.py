"""Run the code of each page about event handlers as one module."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from types import ModuleType, SimpleNamespace
from typing import Any

import httpx
import psycopg
import pytest
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import sessionmaker

from consumer import Envelope
from consumer.processing.calls.lifespan import LifespanUser
from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor
from outbox.envelope import rfc3339, uuid7
from outbox.postgres import connections
from outbox.transport import Delivery
from tests.support.paths import ROOT
from tests.support.snippets import blocks
from tests.support.user_project import run_pytest

PAGE = ROOT / "docs/how-to/handlers.md"
TABLES = """
    CREATE TABLE balances (wallet text PRIMARY KEY, amount numeric NOT NULL);
    CREATE TABLE customers (id text PRIMARY KEY, city text);
    CREATE TABLE history (id text, what text);
    CREATE TABLE lines (event_id uuid, wallet text);
    CREATE TABLE refunds (order_id text PRIMARY KEY);
    CREATE TABLE rates (currency text, rate numeric)
"""
APPLIED, DEAD, RETRY, PARKED = Outcome.APPLIED, Outcome.DEAD, Outcome.RETRY, Outcome.PARKED


class Shop:
    """A page's consumer on a database of its own."""

    def __init__(self, url: str, page: str, consumer: str) -> None:
        self.module = ModuleType(consumer)
        snippets = [block for block in blocks(ROOT / "docs" / page) if block.mark != "file"]
        code = "\n\n".join(block.text for block in snippets if block.language == "python")
        if "SessionLocal = " in code:  # earlier handlers would otherwise write through another engine than `database`
            code = code.replace("from myapp.database import SessionLocal", "")
        exec(compile(code, page, "exec", dont_inherit=True), self.module.__dict__)  # noqa: S102  # our own page
        self.engine = connections.engine(url, "page")
        self.processor = Processor(getattr(self.module, consumer), self.engine)
        self.connection = psycopg.connect(url, autocommit=True)
        self.connection.execute(TABLES)
        self.number = 0

    def event(self, kind: str, payload: Any, key: str = "w1", version: int | None = None, **more: str) -> Delivery:
        self.number += 1
        fields = {"id": str(uuid7()), "type": kind, "subject": key, "data": json.dumps(payload), **more}
        if version is not None:
            fields["version"] = str(version)
        return Delivery("payments", f"{self.number}-0", {n.encode(): v.encode() for n, v in fields.items()})

    def all(self, query: str) -> list[tuple[Any, ...]]:
        return self.connection.execute(query).fetchall()

    @property
    def reasons(self) -> list[str]:
        return [row[0] for row in self.all("SELECT reason FROM dead_letters ORDER BY id")]


@pytest.fixture
def open_shop(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], Shop]]:
    url = database_url.replace("postgresql://", "postgresql+psycopg://")
    application = create_engine(url)
    monkeypatch.setenv("DATABASE_URL", url)
    monkeypatch.setitem(sys.modules, "myapp.database", SimpleNamespace(SessionLocal=sessionmaker(application)))

    def open_page(page: str, consumer: str) -> Shop:
        instance = Shop(database_url, page, consumer)
        stack.callback(instance.engine.dispose)
        stack.callback(instance.connection.close)
        if isinstance(engine := getattr(instance.module, "engine", None), Engine):
            stack.callback(engine.dispose)
        return instance

    with ExitStack() as stack:
        stack.callback(application.dispose)
        yield open_page


@pytest.fixture
def shop(open_shop: Callable[[str, str], Shop]) -> Shop:
    return open_shop("how-to/handlers.md", "wallet")


@pytest.fixture
def other_forms(open_shop: Callable[[str, str], Shop]) -> Shop:
    return open_shop("how-to/choosing.md", "wallet")


def test_every_event_attribute_is_listed() -> None:
    table = PAGE.read_text().partition("## Event attributes")[2].partition("\n## ")[0]
    listed = [name for row in re.findall(r"^\| (`.+?) \|", table, re.M) for name in re.findall(r"`event\.(\w+)", row)]
    public = {name for name in dir(Envelope) if not name.startswith("_")}
    assert sorted(listed) == sorted(public)


def test_handlers_apply_valid_events_and_dead_letter_the_rest(shop: Shop) -> None:
    batch = [
        shop.event("payment.received", {"amount": "10.10", "further": 1}),
        shop.event("payment.received", {"amount": "0.20"}),
        shop.event("payment.received", {"amount": None}),
    ]
    assert shop.processor.process(batch) == [APPLIED, APPLIED, DEAD]
    assert shop.all("SELECT * FROM balances") == [("w1", Decimal("10.30"))]
    assert shop.reasons == ["payload"]
    assert shop.all("SELECT error FROM dead_letters WHERE reason = 'payload'") == [
        ("payload.amount: Expected `decimal`, got `null`",)
    ]


def test_service_function_joins_the_transaction(shop: Shop) -> None:
    events = [shop.event("customer.opened", {}) for _ in range(2)]  # the second is a duplicate key
    assert Processor(shop.module.crm, shop.engine).process(events) == [APPLIED, RETRY]
    assert shop.all("SELECT id FROM customers") == [("w1",)]


def test_commit_of_the_service_function_is_undone_by_a_failure(open_shop: Callable[[str, str], Shop]) -> None:
    shop = open_shop("how-to/handlers.md", "crm")

    @shop.module.crm.on("customer.refused")
    def fail_after_the_commit(event: Envelope) -> None:
        shop.module.open_account(event)
        raise ValueError

    events = [shop.event("customer.opened", {}, key="kept"), shop.event("customer.refused", {}, key="undone")]
    assert shop.processor.process(events) == [APPLIED, RETRY]
    assert shop.all("SELECT error_class FROM message_failures") == [("ValueError",)]
    assert shop.all("SELECT id FROM customers") == [("kept",)]


@pytest.mark.long
@pytest.mark.parametrize(("is_separate", "calls"), [(True, 1), (False, 2)])
def test_marker_prevents_a_second_call_only_in_a_separate_transaction(open_shop, is_separate, calls):
    shop = open_shop("how-to/handlers.md", "crm")
    if not is_separate:
        shop.module.separate_transaction = nullcontext
    sent = []

    @shop.module.crm.on("order.returned")
    def fail_once_after_the_call(event: Envelope) -> None:
        shop.module.refund_once(event.key, sent.append)
        if event.attempt == 1:
            raise ValueError

    assert shop.processor.process([shop.event("order.returned", {})]) == [RETRY]
    shop.connection.execute("UPDATE message_failures SET next_attempt_at = now()")
    assert shop.processor.process(shop.processor.gateway.lease(60, 10)[0]) == [APPLIED]
    assert sent == ["w1"] * calls


@pytest.mark.long
def test_separate_writes_survive_a_failure(open_shop: Callable[[str, str], Shop]) -> None:
    shop = open_shop("reference/transaction-semantics.md", "crm")
    events = [shop.event("customer.checked", {}) for _ in range(2)]  # the second is a duplicate key
    assert shop.processor.process(events) == [APPLIED, RETRY]
    assert shop.all("SELECT id FROM customers") == [("w1",)]
    assert shop.all("SELECT * FROM history") == [("w1", "attempt")] * 2


def test_async_handler_stores_fetched_rates(
    open_shop: Callable[[str, str], Shop], monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = open_shop("how-to/async.md", "rates")

    def respond(request: httpx.Request) -> httpx.Response:
        return httpx.Response(200, json={"currency": request.url.path[1:], "rate": "3.75"})

    real = httpx.AsyncClient
    monkeypatch.setattr(httpx, "AsyncClient", lambda **options: real(transport=httpx.MockTransport(respond), **options))
    with LifespanUser(shop.module.rates):
        assert shop.processor.process([shop.event("rates.wanted", {"currencies": ["USD", "EUR"]})]) == [APPLIED]
    assert shop.all("SELECT * FROM rates") == [("USD", Decimal("3.75")), ("EUR", Decimal("3.75"))]


def test_raw_handler_debits_a_wallet_or_rejects_the_event(other_forms: Shop) -> None:
    shop = other_forms
    shop.connection.execute("INSERT INTO balances VALUES ('w1', 10.30)")
    batch = [shop.event("payment.refunded", {"amount": "0.30"}, key=key) for key in ("w1", "nobody")]
    assert shop.processor.process(batch) == [APPLIED, DEAD]
    assert shop.all("SELECT * FROM balances") == [("w1", Decimal("10.00"))]
    assert shop.reasons == ["rejected"]


def test_returned_statement_is_executed(other_forms: Shop) -> None:
    shop = other_forms
    assert shop.processor.process([shop.event("payment.listed", {}) for _ in range(3)]) == [APPLIED] * 3
    assert shop.all("SELECT DISTINCT wallet, count(*) FROM lines GROUP BY wallet") == [("w1", 3)]


def test_batch_handler_applies_every_event(other_forms: Shop) -> None:
    shop = other_forms
    settled = [shop.event("payment.settled", {"amount": "0.10"}, key=f"w{n % 2}") for n in range(6)]
    assert shop.processor.process(settled) == [APPLIED] * 6
    assert shop.all("SELECT * FROM balances ORDER BY 1") == [("w0", Decimal("0.30")), ("w1", Decimal("0.30"))]


@pytest.mark.long
def test_ordered_handlers_park_early_versions(open_shop: Callable[[str, str], Shop]) -> None:
    shop = open_shop("how-to/order.md", "accounts")
    batch = [
        shop.event("account.closed", {}, key="c1", version=2),
        shop.event("account.closed", {}, key="c2", version=None),
    ]
    assert shop.processor.process(batch) == [PARKED, DEAD]
    assert shop.processor.process([shop.event("account.opened", {}, key="c1", version=1)]) == [APPLIED]
    due, _ = shop.processor.gateway.lease(60, 10)
    assert shop.processor.process(due) == [APPLIED]
    assert shop.all("SELECT what FROM history") == [("account.opened",), ("account.closed",)]


@pytest.mark.long
def test_retry_policy_and_timeout_are_configured(open_shop: Callable[[str, str], Shop]) -> None:
    shop = open_shop("how-to/retries.md", "importer")
    batch = [shop.event("file.linked", payload) for payload in ({}, {"source": "busy"}, {"source": "odd"})]
    assert shop.processor.process(batch) == [DEAD, RETRY, RETRY]
    assert shop.reasons == ["rejected"]
    found = shop.all("SELECT error_class, attempts FROM message_failures ORDER BY id")
    assert found == [("ConnectionError", 0), ("ValueError", 1)]
    assert shop.processor.process([shop.event("report.wanted", {"seconds": 0})]) == [APPLIED]
    assert shop.module.importer.handler("report.wanted").timeout_seconds == 30


def test_event_is_postponed_until_it_is_too_old(open_shop: Callable[[str, str], Shop]) -> None:
    shop = open_shop("how-to/retries.md", "importer")
    present, absent = {"path": str(PAGE)}, {"path": f"{PAGE}.absent"}
    batch = [
        shop.event("file.announced", present),
        shop.event("file.announced", absent),
        shop.event("file.announced", absent, time=rfc3339(datetime.now(UTC) - timedelta(hours=7))),
    ]
    assert shop.processor.process(batch) == [APPLIED, RETRY, DEAD]
    assert shop.all("SELECT attempts FROM message_failures") == [(0,)]


@pytest.mark.long
def test_flask_shop_passes_its_tests(tmp_path, postgres_url, redis_url):
    files = {block.name: block.text for block in blocks(ROOT / "docs/how-to/flask.md") if block.mark == "file"}
    files["test_wsgi.py"] = "def test_wsgi():\n    from wsgi import app, loyalty, mailer\n    assert app.blueprints\n"
    status, output = run_pytest(tmp_path, files=files, forked=True, DATABASE_URL=postgres_url, REDIS_URL=redis_url)
    assert (status, "3 passed" in output) == (0, True), output
