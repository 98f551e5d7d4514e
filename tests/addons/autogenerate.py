"""Print the operations that Alembic generates with alembic_utils for the database in DATABASE_URL.

This runs in its own process, because importing alembic_utils changes every later autogenerate.
"""

import json
import os
import sys

import sqlalchemy
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from alembic_utils.pg_grant_table import PGGrantTable
from alembic_utils.pg_view import PGView
from alembic_utils.replaceable_entity import register_entities

from outbox import schema
from outbox.postgres import connections


def main(outbox_schema: str) -> None:
    view = PGView("public", "cheap", "SELECT id FROM products WHERE cents < 100")
    grant = PGGrantTable(outbox_schema, "outbox_events", "pg_monitor", "SELECT", columns=["topic"])
    register_entities([view, grant])
    options = {"include_object": schema.include_object, "include_schemas": True}
    with connections.engine(os.environ["DATABASE_URL"], "test").connect() as connection:
        context = MigrationContext.configure(connection, opts=options)
        operations = produce_migrations(context, sqlalchemy.MetaData()).upgrade_ops.ops
    entities = [(type(each).__name__, each.target.signature) for each in operations if hasattr(each, "target")]
    tables = [(type(each).__name__, each.table_name) for each in operations if not hasattr(each, "target")]
    print(json.dumps(entities + tables))


if __name__ == "__main__":
    main(sys.argv[1])
