"""The tables of a random history: their writers, their damage, and the trigger that audits the copy.

The oracle is the source. A row's ``life`` changes when it is inserted or gets another key, and its ``revision`` rises
with every write. A copy may therefore lose a row only if no source still has that life, and no revision may go back.
"""

# ruff: noqa: S608 - the tests choose every interpolated value

import itertools
from collections import Counter

_SHAPE = "(id int PRIMARY KEY, cents int, life int, revision int)"
_COLUMNS = "id, cents, life, revision"
_AUDIT = """
    CREATE TABLE losses (id int, life int, is_deletion boolean);
    CREATE FUNCTION note_loss() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN INSERT INTO losses VALUES (OLD.id, OLD.life, TG_OP = 'DELETE'); RETURN NULL; END $$;
    CREATE TRIGGER deleted AFTER DELETE ON prices FOR EACH ROW EXECUTE FUNCTION note_loss();
    CREATE TRIGGER reverted AFTER UPDATE ON prices FOR EACH ROW WHEN (NEW.revision < OLD.revision)
        EXECUTE FUNCTION note_loss()
"""
#: The writers use only these keys. Damage hits only others, because an event could repair it first.
BUSY_KEYS = range(1, 17)
QUIET_KEYS = range(101, 117)
_WRITES = [
    "UPDATE products SET cents = {number}, revision = {number} WHERE id = {key}",
    "UPDATE products SET cents = cents + 1, revision = {number} WHERE id IN ({key}, {other})",
    "DELETE FROM products WHERE id = {key}",
    "INSERT INTO products VALUES ({key}, 0, {number}, {number}) ON CONFLICT DO NOTHING",
    """UPDATE products SET id = {other}, life = {number}, revision = {number}
        WHERE id = {key} AND NOT EXISTS (SELECT FROM products WHERE id = {other})""",
]
#: The table, the statement, and what the copy's row then is.
_DAMAGE = [
    ("products", "DELETE FROM products WHERE id = {key}", "extra"),
    ("products", "UPDATE products SET cents = cents + 1 WHERE id = {key}", "different"),
    ("products", "INSERT INTO products VALUES ({number}, 0, {number}, 0)", "missing"),
    ("prices", "DELETE FROM prices WHERE id = {key}", "missing"),
    ("prices", "UPDATE prices SET cents = NULL WHERE id = {key}", "different"),
    ("prices", "INSERT INTO prices VALUES ({number}, 0, {number}, 0)", "extra"),
]


def create_source(database, keys=(), table="products"):
    """Create a recorded table, whose rows have no events. Its topic has the table's name."""
    database.execute(f"CREATE TABLE {table} {_SHAPE}")
    database.execute(f"INSERT INTO {table} SELECT id, 0, id, 0 FROM unnest(%s::int[]) id", (list(keys),))
    database.record(table, ["cents", "life", "revision"], topic=table)


class _Writer:
    """A connection of the catalog, with the keys that its open transaction may have locked."""

    def __init__(self, connection):
        self.connection = connection
        self.keys = set()

    def end(self, *, commits):
        if commits:
            self.connection.commit()
        else:
            self.connection.rollback()
        self.keys.clear()


class Tables:
    """The catalog's products, which `create_source` has left empty, and the store's copy.

    Attributes:
        other_lives: The live rows that the copy has from other sources.
    """

    def __init__(self, services, choices):
        self.other_lives = set()
        self._services = services
        self._random = choices
        self._numbers = itertools.count(1000)
        self._undamaged = set(QUIET_KEYS[1:])
        self._writers = []
        rows = "SELECT id, 0, id, 0 FROM unnest(ARRAY{}) id"
        services.catalog.record_rows()
        services.write_unrecorded(f"INSERT INTO products {rows.format([*BUSY_KEYS[::2], *QUIET_KEYS])}")
        services.store.execute(f"CREATE TABLE prices {_SHAPE}; {_AUDIT}")
        # The copy has a live row to lose even before its fill.
        services.store.execute(f"INSERT INTO prices {rows.format([QUIET_KEYS[0]])}")
        self.connect_writers()

    # --- writes ---

    def connect_writers(self):
        for writer in self._writers:
            writer.connection.close()
        self._writers = [_Writer(self._services.connect(self._services.catalog.url)) for _ in range(3)]

    def write(self):
        writer = self._random.choice(self._writers)
        locked = {key for other in self._writers if other is not writer for key in other.keys}
        free = [key for key in BUSY_KEYS if key not in locked]
        if len(free) < 2:
            return
        key, other = self._random.sample(free, 2)
        writer.keys |= {key, other}
        statement = self._random.choice(_WRITES)
        writer.connection.execute(statement.format(key=key, other=other, number=next(self._numbers)))

    def end_transaction(self):
        """The first writer's transactions last longest."""
        [writer] = self._random.choices(self._writers, [1, 2, 3])
        writer.end(commits=self._random.random() < 0.8)

    def commit_all(self):
        for writer in self._writers:
            writer.end(commits=True)

    def insert(self):
        """Commit a product that no writer will change, and return its key."""
        key = next(self._numbers)
        self._services.catalog.execute(f"INSERT INTO products VALUES ({key}, 0, {key}, 0)")
        return key

    def damage(self, rows):
        damage = Counter()
        for _ in range(rows):
            table, statement, kind = self._random.choice(_DAMAGE)
            key = self._random.choice(sorted(self._undamaged))
            self._undamaged.remove(key)
            database = self._services.store if table == "prices" else self._services.catalog
            with database.transaction():
                database.execute("SET LOCAL session_replication_role = replica")
                database.execute(statement.format(key=key, number=next(self._numbers)))
            damage[kind] += 1
        return damage

    # --- the oracle ---

    def check_losses(self):
        """Return the number of rows that a step has deleted. No writer commits during a step."""
        losses = self._services.store.execute("DELETE FROM losses RETURNING *").fetchall()
        for key, life, is_deletion in losses:
            assert is_deletion, f"row {key} went back to an earlier revision"
            lives = {life for (life,) in self._services.catalog.execute("SELECT life FROM products")}
            assert life not in lives | self.other_lives, f"live row {key} was deleted"
        return len(losses)

    def differing(self):
        return self._services.differing(_COLUMNS) ^ {(f"({life},0,{life},0)",) for life in self.other_lives}

    def row_versions(self):
        """Return a value that changes with any write to the copy or to its bookkeeping."""
        tables = ("prices", "entity_versions", "consumer_copies")
        query = " UNION ALL ".join(f"SELECT tableoid, ctid::text, xmin::text FROM {table}" for table in tables)
        return set(self._services.store.execute(query))
