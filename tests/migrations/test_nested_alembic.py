"""`migrate` inside an application's Alembic revision, which relies on Alembic's private `_install_proxy`."""

from __future__ import annotations

from pathlib import Path

import alembic.command
import alembic.config
import pytest
import sqlalchemy

from outbox.postgres import connections, schema

ENV = """
from alembic import context

context.configure(connection=context.config.attributes["connection"])
context.run_migrations()
"""
REVISION = """
from alembic import context, op

from outbox.migrate import migrate

revision, down_revision = "app_1", None


def upgrade():
    migrate(op.get_bind())
    op.execute("CREATE VIEW recorded AS SELECT count(*) FROM outbox")
    assert context.get_bind() is op.get_bind()
"""


@pytest.mark.long
def test_op_and_context_still_work_after_migrate(empty_database_url: str, tmp_path: Path) -> None:
    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(ENV)
    (tmp_path / "versions" / "app_1.py").write_text(REVISION)
    config = alembic.config.Config()
    config.set_main_option("script_location", str(tmp_path))
    with connections.engine(empty_database_url, "test", poolclass=sqlalchemy.NullPool).begin() as connection:
        config.attributes["connection"] = connection
        alembic.command.upgrade(config, "head")
        versions = "SELECT a.version_num, o.version_num FROM alembic_version a, outbox_schema_version o, recorded"
        assert connection.exec_driver_sql(versions).all() == [("app_1", schema.head("outbox"))]
