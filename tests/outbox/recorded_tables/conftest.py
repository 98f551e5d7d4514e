"""Shared fixtures."""

import secrets

import pytest

from tests.outbox.recorded_tables.database import connect


@pytest.fixture(scope="module")
def _module_url(new_database_url):
    return new_database_url()


@pytest.fixture
def db(_module_url):
    """A transaction that is rolled back, which is much quicker than a new database."""
    with connect(_module_url) as database, database.transaction(force_rollback=True):
        yield database


@pytest.fixture
def own_db(database_url):
    """A new database, in autocommit mode."""
    with connect(database_url, autocommit=True) as database:
        yield database


@pytest.fixture
def roles(db):
    """The names of a table owner who may record, and of an application's role without any privilege."""
    owner = f"owner_{secrets.token_hex(4)}"
    app = f"app_{secrets.token_hex(4)}"
    db.execute(f"""
        CREATE ROLE {owner};
        CREATE ROLE {app};
        GRANT CREATE ON SCHEMA public TO {owner};
        GRANT INSERT, SELECT (event_id) ON outbox TO {owner}
    """)
    return owner, app
