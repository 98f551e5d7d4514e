"""Concurrent writers of the table `products`, which use no code of this project.

``python -m tests.faults.recorded.writers SEED`` reads lines with two numbers: the transactions for each of four
writers, and those for a fifth that truncates the table. It replies to each line with the outcomes as JSON. The writers
have their own process, because Django can be set up only once in each.
"""

import json
import os
import random
import re
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import django
import psycopg
from django.conf import settings
from django.db import models, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import create_engine, delete, text, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

#: The writers change only products with an even key and a brand, so a test can keep the others to itself.
KEYS = range(2, 801, 2)
#: Half of the writes compete for these keys, which are deleted and return many times.
_HOT_KEYS = KEYS[:6]
_KEYS_PER_BRAND = 10
TABLES = f"""
    CREATE TABLE brands (id int PRIMARY KEY);
    CREATE TABLE products (
        id int PRIMARY KEY, brand int REFERENCES brands ON DELETE CASCADE, secret text DEFAULT 'private', cents int
    );
    CREATE INDEX ON products (brand);
    INSERT INTO brands SELECT generate_series(0, {KEYS[-1] // _KEYS_PER_BRAND});
    INSERT INTO products (id, brand, cents)
    SELECT n, n / {_KEYS_PER_BRAND}, n FROM generate_series({KEYS[0]}, {KEYS[-1]}, {KEYS.step}) n
"""  # noqa: S608 - constants

#: The server processes that have run a writer's transaction.
_backends = set()


class _Rollback(Exception):
    pass


class Writer:
    """Subclasses provide `atomic`, which opens a transaction or a savepoint, `execute` and `writes`."""

    def __init__(self, seed):
        self.random = random.Random(seed)

    def run(self, transactions):
        """Return the number of transactions with each outcome. An unexpected error is an outcome with its message."""
        outcomes = Counter()
        for _ in range(transactions):
            try:
                self._transaction()
                outcomes["committed"] += 1
            except _Rollback:
                outcomes["rolled back"] += 1
            except Exception as error:
                outcomes["conflicted" if _is_conflict_between_writers(error) else repr(error)] += 1
        return outcomes

    def _transaction(self):
        with self.atomic():
            _backends.add(self.execute("SELECT pg_backend_pid()").fetchone()[0])
            self._write()
            if self.random.random() < 0.4:
                with suppress(_Rollback), self.atomic():
                    self._write()
                    self._roll_back_sometimes(0.5)
            time.sleep(self.random.random() / 30)  # others meet the uncommitted change
            self._roll_back_sometimes(0.1)

    def _write(self):
        key = self.random.choice(self.random.choice((KEYS, _HOT_KEYS)))
        self.random.choice(self.writes)(self, key, key // _KEYS_PER_BRAND, self.random.randrange(10**9))

    def _roll_back_sometimes(self, probability):
        if self.random.random() < probability:
            raise _Rollback


def _is_conflict_between_writers(error):
    """Whether the error could also occur if the table were not recorded."""
    error = error if isinstance(error, psycopg.Error) else error.__cause__
    if not isinstance(error, psycopg.Error) or "outbox" in (error.diag.context or ""):
        return False
    if isinstance(error, psycopg.errors.DeadlockDetected):
        # A tuple lock is only a place in a row's queue. Without it, the writer would wait for the row's holder.
        waits = [line for line in error.diag.message_detail.splitlines() if " on tuple " not in line]
        return {int(re.findall(r"blocked by process (\d+)", line)[0]) for line in waits} <= _backends
    return error.diag.constraint_name in ("products_pkey", "products_brand_fkey", "brands_pkey")


class SqlWriter(Writer):
    def __init__(self, seed, url):
        super().__init__(seed)
        self._connection = psycopg.connect(url, autocommit=True, prepare_threshold=None)
        self.atomic = self._connection.transaction
        self.execute = self._connection.execute

    def _copy(self, rows):
        with self._connection.cursor().copy("COPY products (id, brand, cents) FROM STDIN") as copy:
            for row in rows:
                copy.write_row(row)

    def upsert(self, key, brand, cents):
        self.execute(
            "INSERT INTO products (id, brand, cents) VALUES (%s, %s, %s) "
            "ON CONFLICT (id) DO UPDATE SET cents = excluded.cents",
            (key, brand, cents),
        )

    def increment(self, key, brand, cents):
        self.execute("UPDATE products SET cents = cents + 1 WHERE brand = %s", (brand,))

    def change_unlisted_column(self, key, brand, cents):
        self.execute("UPDATE products SET secret = 'private ' || %s WHERE id = %s", (cents, key))

    def change_key(self, key, brand, cents):
        self.execute("UPDATE products SET id = -id WHERE id IN (%s, %s)", (key, -key))

    def delete(self, key, brand, cents):
        self.execute("DELETE FROM products WHERE id = %s", (key,))

    def cascade(self, key, brand, cents):
        self.execute("DELETE FROM brands WHERE id = %s", (brand,))
        self.execute("INSERT INTO brands VALUES (%s)", (brand,))

    def replace_by_copy(self, key, brand, cents):
        self.execute("DELETE FROM products WHERE id IN (%s, %s)", (key, -key))
        self._copy([(key, brand, cents), (-key, brand, cents)])

    writes = (upsert, increment, change_unlisted_column, change_key, delete, cascade, replace_by_copy)


class Reloader(SqlWriter):
    def reload(self, key, brand, cents):
        self.execute("TRUNCATE products")
        self._copy((each, each // _KEYS_PER_BRAND, cents) for each in self.random.sample(KEYS, 50))

    writes = (reload,)


class _Base(DeclarativeBase):
    pass


class _Product(_Base):
    __tablename__ = "products"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    brand: Mapped[int]
    cents: Mapped[int]


class SqlAlchemyWriter(Writer):
    def __init__(self, seed, url):
        super().__init__(seed)
        engine = create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(url, prepare_threshold=None))
        self._session = Session(engine)

    def atomic(self):
        return self._session.begin_nested() if self._session.in_transaction() else self._session.begin()

    def execute(self, statement):
        return self._session.execute(text(statement))

    def save(self, key, brand, cents):
        product = self._session.get(_Product, key, with_for_update=True) or _Product(id=key, brand=brand)
        product.cents = cents
        self._session.add(product)
        self._session.flush()

    def delete(self, key, brand, cents):
        if product := self._session.get(_Product, key, with_for_update=True):
            self._session.delete(product)
            self._session.flush()

    def bulk_update(self, key, brand, cents):
        self._session.execute(update(_Product).filter_by(brand=brand).values(cents=_Product.cents + 1))

    def bulk_delete(self, key, brand, cents):
        self._session.execute(delete(_Product).filter_by(brand=brand).where(_Product.id < key))

    writes = (save, save, delete, bulk_update, bulk_delete)


class DjangoWriter(Writer):
    def __init__(self, seed, url):
        super().__init__(seed)
        options = conninfo_to_dict(url)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        settings.configure(DATABASES={"default": database})
        django.setup()

        class Product(models.Model):
            id = models.IntegerField(primary_key=True)
            brand = models.IntegerField()
            cents = models.IntegerField()

            class Meta:
                app_label = "catalog"
                db_table = "products"

        self._model = Product
        self.atomic = transaction.atomic

    def run(self, transactions):
        try:
            return super().run(transactions)
        finally:
            django.db.connection.close()  # the next request may run in another thread

    def execute(self, statement):
        return django.db.connection.cursor().execute(statement)

    def save(self, key, brand, cents):
        self._model(id=key, brand=brand, cents=cents).save()

    def delete(self, key, brand, cents):
        self._model(id=key).delete()

    def bulk_update(self, key, brand, cents):
        self._model.objects.filter(brand=brand).update(cents=models.F("cents") + 1)

    def bulk_create(self, key, brand, cents):
        products = [self._model(id=each, brand=brand, cents=cents) for each in (key, -key)]
        self._model.objects.bulk_create(products, update_conflicts=True, update_fields=["cents"], unique_fields=["id"])

    writes = (save, delete, bulk_update, bulk_create)


def main():
    kinds = (SqlWriter, SqlWriter, SqlAlchemyWriter, DjangoWriter, Reloader)
    *writers, reloader = [
        kind(f"{sys.argv[1]} {number}", os.environ["DATABASE_URL"]) for number, kind in enumerate(kinds)
    ]
    with ThreadPoolExecutor(len(kinds)) as threads:
        for line in sys.stdin:
            transactions, reloads = map(int, line.split())
            runs = [threads.submit(writer.run, transactions) for writer in writers]
            runs.append(threads.submit(reloader.run, reloads))
            print(json.dumps(sum((run.result() for run in runs), Counter())), flush=True)


if __name__ == "__main__":
    main()
