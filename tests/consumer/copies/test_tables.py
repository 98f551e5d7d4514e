"""The ways to name a copy's table and its columns, and the refusals."""

# ruff: noqa: S608 - the tests choose every interpolated name

import uuid

import pytest
import sqlalchemy
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from consumer import Consumer
from consumer.copies.catalog import check_table
from consumer.copies.definition import KeptCopy
from outbox.errors import SettingsError
from outbox.transport.copies import Differences
from tests.outbox.recorded_tables.database import connect
from tests.support.copies import SHAPE, copying

ODD = '''"My {shop}"."5% ""off"" it's {0} %s \\ a.b"'''


class Base(DeclarativeBase):
    pass


class Price(Base):
    __tablename__ = "Price List"
    __table_args__ = ({"schema": "My {shop}"},)
    id: Mapped[int] = mapped_column(primary_key=True)


def check_life_cycle(services, consumer, table, columns="id, cents, name"):
    def is_equal():
        source = services.catalog.execute("SELECT id, cents, name FROM products ORDER BY 1").fetchall()
        return services.store.execute(f"SELECT {columns} FROM {table} ORDER BY 1").fetchall() == source

    services.start(consumer)
    assert is_equal()
    services.catalog.execute("UPDATE products SET id = 11 WHERE id = 1; UPDATE products SET cents = 7")
    services.until(is_equal)
    services.write_unrecorded("DELETE FROM products WHERE id = 2")
    assert services.resync(consumer) == Differences(extra=1)
    assert is_equal()


@pytest.mark.long
@pytest.mark.parametrize(
    ("given", "name"),
    [
        ("Public.PriceList", "pricelist"),
        (ODD, ODD),
        (sqlalchemy.Table('5% "off" it\'s {0} %s \\ a.b', sqlalchemy.MetaData(), schema="My {shop}"), ODD),
        (Price, '"My {shop}"."Price List"'),
    ],
    ids=["unquoted", "quoted", "table", "mapped class"],
)
def test_forms_of_the_table(services, given, name):
    services.create()
    services.store.execute(f'CREATE SCHEMA "My {{shop}}"; CREATE TABLE {name} {SHAPE}')
    check_life_cycle(services, copying(given), name)


@pytest.mark.long
def test_columns_and_fields_may_have_any_name(services):
    copy_shape = """(key int PRIMARY KEY, "Cents ""%s"" {0}'" int, k0 text, place int DEFAULT 4, c int, g int)"""
    services.create(copy_shape=copy_shape, columns=["cents AS 5% {a}'\"", "name AS k0"])
    consumer = copying(columns=['5% {a}\'" AS Cents "%s" {0}\'', "k0"])
    check_life_cycle(services, consumer, "prices", """key, "Cents ""%s"" {0}'", k0""")
    assert services.store.execute("SELECT DISTINCT place FROM prices").fetchall() == [(4,)]


@pytest.mark.long
def test_partitioned_copy_with_identity_and_generated_columns(services):
    copy_shape = """(
        name text, id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, cents int,
        doubled int GENERATED ALWAYS AS (2 * cents) STORED
    ) PARTITION BY RANGE (id)"""
    services.create(copy_shape=copy_shape)
    services.store.execute("CREATE TABLE low PARTITION OF prices FOR VALUES FROM (0) TO (10)")
    services.store.execute("CREATE TABLE high PARTITION OF prices DEFAULT")
    check_life_cycle(services, copying(), "prices")
    assert services.store.execute("SELECT id, doubled FROM high").fetchall() == [(11, 14)]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ({"table": ""}, "table must be"),
        ({"table": Base}, "table must be"),
        ({"table": "stock"}, "already a copy of topic stock"),
        ({"topic": "other"}, "does not read topic 'other'"),
        ({"topic": "stock"}, "already has the copy stock"),
        ({"type": ""}, "type must be"),
        ({"type": "product.saved"}, "omit the suffix"),
        ({"columns": "name"}, "columns must be a list"),
        ({"columns": {"cents": "price"}}, "columns must be a list"),
        ({"columns": [Price.id]}, "each column must be"),
        ({"columns": ["a", "b AS a"]}, "'b AS a' repeats"),
        ({"columns": ["a", "a as b"]}, "'a as b' repeats"),
        ({"columns": ["é" * 32 + " AS a"]}, "longer than 63 bytes"),
    ],
)
def test_definition_is_refused_with_its_cause(arguments, cause):
    consumer = Consumer("store", topics=["products", "stock"])
    consumer.keep_copy("stock", topic="stock", type="level")
    with pytest.raises(SettingsError, match=f"consumer store: keep_copy: .*{cause}"):
        consumer.keep_copy(**{"table": "prices", "topic": "products", "type": "product"} | arguments)
    assert len(consumer.copies) == 1


@pytest.mark.long
def test_worker_refuses_a_table_with_its_cause(services):
    services.store.execute("""
        CREATE TABLE keyless (id int);
        CREATE VIEW viewed AS TABLE keyless;
        CREATE TABLE derived (n int, id int GENERATED ALWAYS AS (n) STORED PRIMARY KEY);
        CREATE TABLE prices (id int PRIMARY KEY, cents int, stock int NOT NULL, tax int GENERATED ALWAYS AS (1) STORED)
    """)
    for table, columns, cause in [
        ("missing", None, "table missing does not exist"),
        ("viewed", None, "table viewed .* is not a table"),
        ("a.b.c.d", None, "table a.b.c.d: .*dotted names"),
        ("keyless", None, "public.keyless has no primary key"),
        ("derived", None, "'id' .* cannot be generated"),
        ("prices", ["price"], "no column 'price' .* it has id, cents, stock"),
        ("prices", ["tax"], "no column 'tax' to copy into"),
        ("prices", ["cents"], "'stock' .* needs a default"),
    ]:
        worker = services.worker(copying(table, columns=columns))
        with pytest.raises(SettingsError, match=f"consumer store: keep_copy: .*{cause}"):
            worker.run_once()
        services.stop(worker)


@pytest.mark.long
@pytest.mark.parametrize(
    ("statements", "cause"),
    [
        ("GRANT SELECT, INSERT ON prices TO {role}; SET ROLE {role}", "GRANT UPDATE, DELETE ON public.prices"),
        (
            "GRANT ALL ON prices TO {role}; ALTER TABLE prices ENABLE ROW LEVEL SECURITY; SET ROLE {role}",
            "row-level security",
        ),
        (
            "CREATE SCHEMA extensions; CREATE EXTENSION citext SCHEMA extensions; "
            "ALTER TABLE prices ALTER id TYPE extensions.citext USING id::text",
            "operators in schema extensions",
        ),
    ],
)
def test_session_that_cannot_write_or_compare_is_refused(database_url, statements, cause):
    role = f"store_{uuid.uuid4().hex}"
    with connect(database_url) as connection, connection.transaction(force_rollback=True):
        connection.execute(f"CREATE ROLE {role}; CREATE TABLE prices {SHAPE}; {statements.format(role=role)}")
        with pytest.raises(SettingsError, match=cause):
            check_table(connection, KeptCopy("prices", "products", "product"))
