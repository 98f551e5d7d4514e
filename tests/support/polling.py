"""A connection for the queries that a test repeats while it waits."""

from __future__ import annotations

from typing import Any

import psycopg


class PollingConnection:
    """Stays open between queries, because connecting costs the server far more than such a query."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._connection: psycopg.Connection[Any] | None = None

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        """Run a query that changes nothing. Connect again if the test has ended the session."""
        if self._connection is not None:
            try:
                return self._connection.execute(query).fetchall()
            except psycopg.OperationalError:
                if not self._connection.closed:
                    raise
        self._connection = psycopg.connect(self._url, autocommit=True, prepare_threshold=None)
        return self._connection.execute(query).fetchall()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
