"""Databases that have the tables of only some branches. Cloning a template is much cheaper than migrating."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager

import psycopg
from psycopg.conninfo import conninfo_to_dict

from outbox.postgres import schema


class BranchTemplates(ExitStack):
    """Migrates one template for each set of branches, on first use. Leaving the block drops the templates."""

    def __init__(self, new_database: Callable[..., AbstractContextManager[str]]) -> None:
        super().__init__()
        self._new_database = new_database
        self._names: dict[frozenset[schema.Branch], str] = {}

    @contextmanager
    def clone(self, *branches: schema.Branch) -> Iterator[str]:
        """Create a temporary database and yield its URL. Its outbox, if any, has an identity of its own."""
        with self._new_database(template=self._template(frozenset(branches))) as url:
            if "outbox" in branches:
                with psycopg.connect(url) as connection:  # see `EpochQueries.identity`
                    connection.execute("UPDATE outbox_epoch SET opened_at = clock_timestamp()")
            yield url

    def _template(self, branches: frozenset[schema.Branch]) -> str:
        if branches not in self._names:
            url = self.enter_context(self._new_database())
            for branch in sorted(branches):
                schema.upgrade(url, branch)
            self._names[branches] = str(conninfo_to_dict(url)["dbname"])
        return self._names[branches]
