"""A shared database is restored or replaced after each use."""

from contextlib import closing
from functools import partial

import psycopg
import pytest

from pytest_outbox import new_database
from tests.support.shared_database import SharedDatabases

TABLES = """
    CREATE TABLE seeded (id int PRIMARY KEY, balance int);
    CREATE TABLE unused (id serial, seeded_id int REFERENCES seeded);
    CREATE TABLE dependent (seeded_id int REFERENCES seeded);
    INSERT INTO seeded VALUES (1, 0), (2, 0);
    INSERT INTO dependent VALUES (2)
"""


@pytest.fixture(scope="module")
def use(postgres_url):
    with closing(SharedDatabases(partial(new_database, postgres_url))) as databases:
        yield partial(databases.use, "template0", TABLES)


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO unused (seeded_id) VALUES (1)",
        "UPDATE seeded SET balance = 5 WHERE id = 1",
        "DELETE FROM seeded WHERE id = 1",
        "BEGIN; INSERT INTO unused DEFAULT VALUES; ROLLBACK",
        "BEGIN; LOCK seeded; INSERT INTO unused DEFAULT VALUES",
    ],
)
def test_rows_and_sequences_are_restored(use, statement):
    def is_used_again():
        with use() as url:
            left_open = psycopg.connect(url, autocommit=True)
            left_open.execute(statement)
        with closing(left_open), use() as again, psycopg.connect(again) as connection:
            assert connection.execute("SELECT * FROM seeded").fetchall() == [(1, 0), (2, 0)]
            assert connection.execute("SELECT * FROM dependent").fetchall() == [(2,)]
            inserted = connection.execute("INSERT INTO unused DEFAULT VALUES RETURNING id, ctid")
            assert inserted.fetchall() == [(1, "(0,1)")]
        return again == url

    assert is_used_again() or is_used_again()  # a visit of autovacuum changes pg_class, and so replaces the database


@pytest.mark.parametrize(
    "statement",
    [
        "CREATE FUNCTION one() RETURNS int RETURN 1",
        "ALTER TABLE seeded ALTER balance SET STATISTICS 5",
        "GRANT SELECT ON seeded TO PUBLIC",
        "ANALYZE unused",
        "ALTER DATABASE {name} SET work_mem = '1MB'",
        "ALTER DATABASE {name} CONNECTION LIMIT 5",
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}' AND pid <> pg_backend_pid()",
    ],
)
def test_altered_database_is_replaced(use, statement):
    with use() as url, psycopg.connect(url) as connection:
        connection.execute(statement.format(name=connection.info.dbname))
    with use() as again:
        assert again != url
    with pytest.raises(psycopg.OperationalError, match="does not exist"):
        psycopg.connect(url)
