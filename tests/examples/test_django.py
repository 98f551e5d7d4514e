"""The Django example's migrations, views, consumer and test."""

from __future__ import annotations

import os
import subprocess
import sys
import unittest
from collections import Counter
from collections.abc import Callable

import psycopg
import pytest

from tests.support.paths import ROOT


@pytest.mark.long
def test_migrations_create_all_tables(empty_database_url: str) -> None:
    environment = os.environ | {
        "DATABASE_URL": empty_database_url,
        "DJANGO_SETTINGS_MODULE": "examples.django.settings",
    }
    commands = (["migrate"], ["makemigrations", "--check"], ["migrate", "orders", "zero"], ["migrate"])
    code = (
        "import django; from django.core.management import call_command; django.setup()\n"
        f"for command in {commands}: call_command(*command)"
    )
    result = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=environment, capture_output=True)
    assert result.returncode == 0, result.stderr.decode()
    with psycopg.connect(empty_database_url) as connection:
        found = connection.execute("SELECT version_num FROM outbox_schema_version, orders_order").fetchall()
        assert found == []
        connection.execute("SELECT FROM processed_messages, message_failures, outbox, outbox_pause")


@pytest.mark.long
def test_each_order_is_added_to_the_total_once(
    django_database_url: str, outbox_run: Callable[..., Counter[str]]
) -> None:
    from django.test import Client

    from consumer.cli.loading import load
    from examples.django.orders.models import Order, Total

    client, totals = Client(), load("examples.django.orders.handlers:totals")
    for amount in (500, 700):
        response = client.post("/orders", {"customer": "ali", "amount_cents": amount})
        assert response.status_code == 201
    with pytest.raises(Exception, match="order_amount_cents_check"):
        client.post("/orders", {"customer": "ali", "amount_cents": -1})
    assert Order.objects.count() == 2
    assert client.post("/store-sales", {"customer": "ali", "amount_cents": 30}).status_code == 204
    assert totals.database == "default"
    assert outbox_run(totals) == {"applied": 2}
    assert list(Total.objects.values_list("customer", "amount_cents")) == [("ali", 1230)]


@pytest.mark.long
def test_examples_own_test_passes(django_database_url: str) -> None:
    result = unittest.TestResult()
    unittest.defaultTestLoader.loadTestsFromName("examples.django.orders.tests").run(result)
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


@pytest.mark.long
def test_consumer_run_sets_django_up(django_database_url: str) -> None:
    """Handler modules can import models without calling `django.setup`."""
    code = "from consumer.cli.loading import load; print(load('examples.django.orders.handlers:totals').name)"
    result = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert result.stdout == "totals\n", result.stderr
