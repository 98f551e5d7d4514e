"""Shared fixtures."""

from __future__ import annotations

from collections.abc import Callable

import psycopg
import pytest


@pytest.fixture(scope="module")
def _module_url(new_database_url: Callable[[], str]) -> str:
    """One database per module, because cloning takes longer than these tests."""
    url = new_database_url()
    with psycopg.connect(url) as connection:
        connection.execute("CREATE TABLE accounts (id text PRIMARY KEY, balance int NOT NULL)")
    return url


@pytest.fixture
def url(_module_url: str) -> str:
    """A migrated database with an empty outbox and account A with a zero balance."""
    with psycopg.connect(_module_url) as connection:
        connection.execute("TRUNCATE outbox, outbox_delayed, accounts")
        connection.execute("INSERT INTO accounts VALUES ('A', 0)")
    return _module_url
