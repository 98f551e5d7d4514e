"""A producer's database with recorded tables."""

from __future__ import annotations

import json

import psycopg

from outbox.diagnostics.judge.tables import table_problems
from outbox.operations.record_rows import RowRecorder, open_table
from outbox.retry import Stop
from outbox.store import Store
from outbox.store.recorded_tables import recorded_tables
from outbox.store.recording_maintenance import RecordingMaintenance

PRODUCTS = "CREATE TABLE products (id int PRIMARY KEY, cents int, note text)"
PARTITIONED = """
    CREATE TABLE products (id int PRIMARY KEY, cents int, note text) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF products FOR VALUES FROM (0) TO (10);
    CREATE TABLE high (note text, dropped int, cents int, id int NOT NULL);
    ALTER TABLE high DROP dropped;
    ALTER TABLE products ATTACH PARTITION high FOR VALUES FROM (10) TO (20)
"""
#: For `Database.take_ddl`. It logs to a sequence too, which no rollback undoes.
LOG_DDL = """
    CREATE TABLE public.ddl (tag text);
    CREATE SEQUENCE public.ddl_count;
    CREATE FUNCTION public.log_ddl() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
        BEGIN PERFORM nextval('public.ddl_count'); INSERT INTO public.ddl VALUES (tg_tag); END $$;
    CREATE EVENT TRIGGER log_ddl ON ddl_command_start EXECUTE FUNCTION public.log_ddl()
"""
#: A type whose casts lose its value, and two types that contain it.
LOSSY_TYPE = """
    CREATE TYPE spot AS ENUM ('exact');
    CREATE FUNCTION as_json(spot) RETURNS json LANGUAGE sql STRICT RETURN to_json('rounded'::text);
    CREATE FUNCTION as_text(spot) RETURNS text LANGUAGE sql STRICT RETURN 'rounded';
    CREATE CAST (spot AS json) WITH FUNCTION as_json;
    CREATE CAST (spot AS text) WITH FUNCTION as_text;
    CREATE DOMAIN named_spot AS spot;
    CREATE TYPE stop AS (place spot, number int)
"""


class Database(psycopg.Connection):
    url = ""

    def record(self, table="products", columns=("cents",), topic="products", type="product"):
        self.execute("SELECT outbox_record_changes(%s, %s, %s, %s)", (table, topic, type, list(columns)))

    def value(self, query, parameters=None):
        return self.execute(query, parameters).fetchone()[0]

    def take_events(self):
        """Return and delete the events, as (action, key, payload) in the order of their versions."""
        rows = self.execute(
            "WITH taken AS (DELETE FROM outbox RETURNING *) SELECT type, key, data FROM taken "
            "ORDER BY version, position"
        )
        return [(type.rpartition(".")[2], key, json.loads(data)) for type, key, data in rows]

    def take_ddl(self):
        """Return and delete the tags that `LOG_DDL` has logged."""
        return [tag for (tag,) in self.execute("DELETE FROM ddl RETURNING tag")]

    def copy_of(self, field="cents"):
        """Return what a consumer with Order.LATEST would hold."""
        rows = self.execute("SELECT DISTINCT ON (key) key, type, data FROM outbox ORDER BY key, version DESC")
        return {key: json.loads(data)[field] for key, type, data in rows if type.endswith(".saved")}

    def faults(self):
        return {table.name: table.fault for table in recorded_tables(self, "public") if table.recorder}

    def problems(self, read_topics=()):
        """Return the findings of the status and the doctor, if these topics have a consumer."""
        return list(table_problems(recorded_tables(self, "public"), read_topics))

    def maintain(self):
        """Do what a relay does every few seconds."""
        statements = RecordingMaintenance("public")
        for topic in statements.survey(self):
            statements.maintain(self, topic)

    def record_rows(self, table="products", after=None):
        with connect(self.url, autocommit=True) as connection:
            list(RowRecorder(Store(), connection, open_table(connection, "public", table), 0, Stop()).run(after))

    def is_blocking(self):
        return self.value(
            "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))"
        )


def connect(url, **options):
    database = Database.connect(url, **options)
    database.url = url
    return database


def saved(key, cents):
    return "saved", str(key), {"cents": cents}


def deleted(key):
    return "deleted", str(key), {}
