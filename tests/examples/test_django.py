"""The Django example: its migrations, its view, and its consumer as the command runs it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable

import psycopg
import pytest

from tests.support.paths import ROOT


def test_its_migrations_make_all_tables(empty_database_url: str) -> None:
    environment = os.environ | {
        "DATABASE_URL": empty_database_url, "DJANGO_SETTINGS_MODULE": "examples.django.settings",
    }  # fmt: skip
    commands = (["migrate"], ["makemigrations", "--check"], ["migrate", "orders", "zero"], ["migrate"])
    code = f"import django; from django.core.management import call_command as c; django.setup(); [c(*x) for x in {commands}]"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=environment, capture_output=True)
    assert done.returncode == 0, done.stderr.decode()
    with psycopg.connect(empty_database_url) as connection:
        found = connection.execute("SELECT version_num FROM outbox_schema_version, orders_order").fetchall()
        assert found == []
        connection.execute("SELECT FROM processed_messages, message_failures, outbox, outbox_pause")


def test_an_order_reaches_the_total_once(django_database_url: str, outbox_run: Callable[..., Counter[str]]) -> None:
    from django.test import Client

    from consumer.cli import load
    from examples.django.orders.models import Order, Total

    client, totals = Client(), load("examples.django.orders.handlers:totals")
    for amount in (500, 700):
        answer = client.post("/orders", {"customer": "ali", "amount_halala": amount})
        assert answer.status_code == 201
    with pytest.raises(Exception, match="order_amount_halala_check"):
        client.post("/orders", {"customer": "ali", "amount_halala": -1})
    assert Order.objects.count() == 2
    assert outbox_run(totals) == {"applied": 2}
    assert list(Total.objects.values_list("customer", "amount_halala")) == [("ali", 1200)]


def test_consumer_run_sets_django_up(django_database_url: str) -> None:
    """Without that the models could not be imported, and the module would have to see to it."""
    code = "from consumer.cli import load; print(load('examples.django.orders.handlers:totals').name)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert done.stdout == "totals\n", done.stderr
