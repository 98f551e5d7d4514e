"""Run the snippets in docs/how-to/effects.md against real servers and a mock payment API."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import httpx
import pytest
from sqlalchemy import Engine, select, text
from sqlalchemy.orm import sessionmaker

from examples.effects.models import Base, Charge, Order, Payout
from outbox import Event, record
from tests.support.snippets import shown

pytestmark = pytest.mark.long


class Site:
    """The page's code, with a payment API that raises the errors in `failures` before it succeeds."""

    def __init__(self, engine: Engine, outbox_run: Callable[..., Counter[str]]) -> None:
        Base.metadata.create_all(engine)
        self.sessions = sessionmaker(engine)
        self.outbox_run = outbox_run
        self.failures: list[Exception] = []
        self.requests: list[dict[str, Any]] = []
        self.names: dict[str, Any] = {
            "SessionLocal": self.sessions,
            "PAYMENTS_URL": "https://payments.example",
            "Order": Order,
            "Charge": Charge,
            "Payout": Payout,
        }
        code = "".join(shown("docs/how-to/effects.md", name) for name in ("enqueue", "key", "at-most-once"))
        exec(compile(code, "effects.md", "exec", dont_inherit=True), self.names)  # noqa: S102  # our own page

    def post(self, url: str, **options: Any) -> httpx.Response:
        self.requests.append(options)
        if self.failures:
            raise self.failures.pop()
        return httpx.Response(201, json={"id": "ch1"}, request=httpx.Request("POST", url))

    def run(self, consumer: str) -> Counter[str]:
        """Run the consumer's work, without waiting for the backoff of its retries."""
        with self.sessions.begin() as session:
            session.execute(text("UPDATE message_failures SET next_attempt_at = now()"))
        return self.outbox_run(self.names[consumer])

    def values(self, column: Any) -> list[Any]:
        with self.sessions() as session:
            return list(session.scalars(select(column)))


@pytest.fixture
def site(outbox_engine: Engine, outbox_run: Callable[..., Counter[str]], monkeypatch: pytest.MonkeyPatch) -> Site:
    site = Site(outbox_engine, outbox_run)
    monkeypatch.setattr(httpx, "post", site.post)
    return site


def test_retried_charge_repeats_the_same_request(site: Site) -> None:
    with site.sessions.begin() as session:
        record(session, Event(topic="orders", type="order.placed", key="o1", payload={"amount_cents": 500}))
    site.failures.append(httpx.ReadTimeout("the response was lost"))
    assert site.run("shop") == {"applied": 1}
    assert site.run("billing") + site.run("billing") == {"retry": 1, "applied": 1}
    first, second = site.requests
    assert first == second
    assert site.values(Order.id) == ["o1"]
    assert site.values(Charge.charge_id) == ["ch1"]


@pytest.mark.parametrize(
    ("failure", "calls", "status"),
    [(httpx.ReadTimeout("the response was lost"), 1, "unknown"), (httpx.ConnectError("refused"), 2, "paid")],
)
def test_payout_is_repeated_only_if_no_request_was_sent(
    site: Site, failure: Exception, calls: int, status: str
) -> None:
    with site.sessions.begin() as session:
        site.names["pay_out"].enqueue(session, "a1", 500)
    site.failures.append(failure)
    assert site.run("billing") + site.run("billing") == {"retry": 1, "applied": 1}
    assert len(site.requests) == calls
    assert site.values(Payout.status) == [status]
