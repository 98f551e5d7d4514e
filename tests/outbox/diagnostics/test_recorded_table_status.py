"""The status lists the recorded tables."""

import json
from dataclasses import replace

import pytest

from outbox.cli.status_text import status_lines
from outbox.diagnostics.models import RecordedTableStatus
from tests.outbox.diagnostics.sites import overview, producer
from tests.outbox.operations.status import command


def table_lines(table):
    healthy = overview(producer())
    status = replace(healthy.status, recorded_tables=[table])
    return [line for line in status_lines(replace(healthy, status=status)) if line.startswith("table ")]


@pytest.mark.long
def test_table_is_listed_from_before_its_first_event_until_it_is_stopped(harness):
    harness.db.execute("CREATE TABLE products (id int PRIMARY KEY, name text, price int, views int)")
    harness.db.execute("SELECT outbox_record_changes('products', 'catalog', 'product', '{name, price AS cents}')")
    listed = {"name": "public.products", "topic": "catalog", "columns": ["name", "price AS cents"]}
    assert json.loads(command(harness, "status", "--json").stdout)["recorded_tables"] == [listed]
    [line] = [line for line in command(harness, "status").stdout.splitlines() if "public.products" in line]
    assert "topic catalog" in line
    assert line.endswith("columns name, price AS cents")

    harness.db.execute("SELECT outbox_stop_recording('products')")
    assert json.loads(command(harness, "status", "--json").stdout)["recorded_tables"] == []


def test_table_with_no_columns_is_listed_without_them():
    [line] = table_lines(RecordedTableStatus("public.products", "catalog", []))
    assert line.endswith("topic catalog")


def test_control_characters_in_names_are_escaped():
    [line] = table_lines(RecordedTableStatus('public."a\x1b[31m"', "catalog", ["b\nc"]))
    assert line.isprintable()
