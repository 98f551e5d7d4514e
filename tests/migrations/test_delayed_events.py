"""After the migration, exactly the roles that could record an event can record a delayed one."""

import uuid
from datetime import timedelta

import alembic.command
import psycopg
import pytest
from sqlalchemy.pool import NullPool

from outbox import record
from outbox.postgres import connections, schema
from tests.support.recording import event

GRANTS = {
    "generated": f"INSERT ({', '.join(schema.COLUMNS)}), SELECT (event_id)",
    "by hand": "INSERT",
    "reader": "SELECT",
}


@pytest.mark.long
def test_producers_need_no_further_step(empty_database_url):
    config = schema._config("outbox", "public")
    with connections.engine(empty_database_url, "test", poolclass=NullPool).begin() as connection:
        config.attributes["connection"] = connection
        alembic.command.upgrade(config, "outbox_0021")
    roles = {name: f'"{name} {uuid.uuid4().hex}"' for name in GRANTS}
    with psycopg.connect(empty_database_url, autocommit=True) as db:
        for name, role in roles.items():
            db.execute(f"CREATE ROLE {role}; GRANT {GRANTS[name]} ON outbox TO {role}")
        try:
            schema.upgrade(empty_database_url, "outbox")
            for name in ("generated", "by hand"):
                db.execute(f"SET ROLE {roles[name]}")
                with db.transaction():
                    record(db, event(), event(run_at=timedelta(hours=1)))
                with pytest.raises(psycopg.errors.InsufficientPrivilege):
                    db.execute("TABLE outbox_delayed")
            db.execute(f"SET ROLE {roles['reader']}")
            with pytest.raises(psycopg.errors.InsufficientPrivilege), db.transaction():
                record(db, event(run_at=timedelta(hours=1)))
        finally:
            db.execute("RESET ROLE")
            db.execute(f"DROP OWNED BY {', '.join(roles.values())}; DROP ROLE {', '.join(roles.values())}")
        assert db.execute("SELECT count(*) FROM outbox_delayed").fetchone() == (2,)
