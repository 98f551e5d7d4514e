"""The dashboard shows and finds dead letters by their context, also for a user who is denied payloads."""

from __future__ import annotations

import psycopg
import pytest

from consumer import Consumer, Reject
from outbox import Event, context, record
from tests.consumer.dashboard.test_job_lists import form, link
from tests.support.dashboard import client, log_in


@pytest.mark.long
def test_dead_letters_of_one_tenant_are_found_and_discarded(database_url, outbox_run):
    wallet = Consumer("wallet", topics=["payments"])

    @wallet.on("paid")
    def reject(event, session):
        raise Reject("no")

    with psycopg.connect(database_url) as connection:
        for tenant in ("<b>a&b=c\u202e ", "<b>a&b=c\u202e", None):
            with context.bind(tenant=tenant):
                record(connection, Event(topic="payments", type="paid", payload="secret"))
    outbox_run(wallet)
    browser = log_in(client(database_url, dashboard_hide_payloads=True))

    detail = browser.get("/dead/wallet/1")
    assert r"tenant=<bdi>&lt;b&gt;a&amp;b=c\u202e </bdi>" in detail.text
    found = browser.get(link(detail, "tenant="))
    assert "1 of 3 dead letters" in found.text
    confirmation = browser.get(link(found, "Discard all"))
    remaining = browser.post("/dead/wallet/discard", data=form(confirmation), follow_redirects=True)
    assert "1 dead letter discarded" in remaining.text
    assert "0 of 2 dead letters" in remaining.text
    assert browser.get("/dead/wallet/").text.count("tenant=<bdi>") == 1
    assert browser.get('/dead/wallet/?context=data="secret"').status_code == 400
