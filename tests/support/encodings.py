"""Databases with another encoding than the server's default."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
from psycopg import sql

from pytest_outbox import _with_database


@contextmanager
def encoded_database(postgres_url: str, encoding: str) -> Iterator[str]:
    """Create an empty database, and yield its URL."""
    name = f"test_{secrets.token_hex(6)}"
    create = sql.SQL("CREATE DATABASE {} ENCODING {} LOCALE 'C' TEMPLATE template0")
    with psycopg.connect(postgres_url, autocommit=True) as server:
        server.execute(create.format(sql.Identifier(name), encoding))
        try:
            yield _with_database(postgres_url, name)
        finally:
            server.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))
