"""Keys are compared by their type's equality, so a row keeps its own columns if its key is written differently."""

import itertools

import psycopg
import pytest

from consumer.copies.changes import apply_changes
from consumer.ledger import Ledger
from outbox.envelope.wire_decoding import decode
from outbox.transport.copies import Differences
from tests.support.copies import copying

pytestmark = pytest.mark.long

CASELESS = "CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false)"
#: What a type needs, the type, and the forms of the source and of the copy.
FORMS = [
    ("", "numeric", "1.5", "1.50"),
    ("CREATE EXTENSION citext", "citext", "Bob", "bob"),
    pytest.param(CASELESS, "text COLLATE caseless", "Bob", "bob", id="collation"),
    pytest.param("", "interval", "1 day", "24:00", marks=pytest.mark.extended),
    pytest.param("", "bpchar", "a", "a ", marks=pytest.mark.extended),
    pytest.param("", "float8", "0", "-0", marks=pytest.mark.extended),
    pytest.param("", "numeric[]", "{1.5}", "{1.50}", marks=pytest.mark.extended),
]


def create(services, type="numeric", copy_type=None):
    services.create(
        rows=0,
        shape=f"(id {type} PRIMARY KEY, n int)",
        copy_shape=f"(id {copy_type or type} PRIMARY KEY, n smallint, note text)",
        columns=["n"],
    )


def rows(services):
    return services.store.execute("SELECT id::text, n, note FROM prices ORDER BY n").fetchall()


@pytest.mark.parametrize(("definition", "type", "form", "other_form"), FORMS)
def test_row_with_an_equal_key_is_the_sources_row(services, definition, type, form, other_form):
    try:
        services.catalog.execute(definition)
    except psycopg.errors.FeatureNotSupported:
        pytest.skip("the server lacks ICU or citext")
    services.store.execute(definition)
    shape = f"(shop int, id {type}, n int{{}}, PRIMARY KEY (shop, id))"
    services.create(rows=0, shape=shape.format(""), copy_shape=shape.format(", note text"), columns=["n"])
    insert = "INSERT INTO {} SELECT shop, '{}', 0{} FROM generate_series({}) shop"
    services.write_unrecorded(insert.format("products", form, "", "1, 1"))
    services.store.execute(insert.format("prices", other_form, ", 'ours'", "1, 1"))
    services.start()
    assert services.summary().last.differences == Differences(different=1)

    services.write_unrecorded(insert.format("products", form, "", "2, 4"))
    services.store.execute(insert.format("prices", other_form, ", 'ours'", "2, 4"))
    services.catalog.execute("UPDATE products SET n = 1 WHERE shop = 2; DELETE FROM products WHERE shop = 3")
    services.until(lambda: services.store.value("SELECT count(*) FROM processed_messages") == 2)
    assert services.resync(is_check=True) == Differences(different=1)
    assert services.resync() == Differences(different=1)
    assert not services.differing("shop, id, n")
    assert services.store.value("SELECT array_agg(note) FROM prices") == 3 * ["ours"]


def test_row_with_an_equal_key_survives_if_its_value_is_rejected(services):
    create(services)
    services.start()
    services.write_unrecorded("INSERT INTO products VALUES (1.5, 100000)")
    services.store.execute("INSERT INTO prices VALUES (1.50, 1, 'ours')")
    assert services.resync(is_check=True) == Differences(rejected=1, rejected_key="1.5")
    assert services.resync() == Differences(rejected=1, rejected_key="1.5")
    assert rows(services) == [("1.50", 1, "ours")]


def test_source_changes_the_form_of_a_key(services):
    create(services)
    services.catalog.execute("INSERT INTO products VALUES (1.5, 1)")
    services.start()
    services.store.execute("UPDATE prices SET note = 'ours'")
    services.catalog.execute("UPDATE products SET id = 1.50")
    services.until_equal("id, n")
    assert services.resync() == Differences()

    services.store.execute("UPDATE prices SET note = 'ours'")
    services.write_unrecorded("UPDATE products SET id = 1.500")
    assert services.resync() == Differences(different=1)
    assert rows(services) == [("1.500", 1, "ours")]


def test_events_of_several_forms_end_in_the_newest_state_in_any_order(services):
    create(services)
    [copy] = copying().copies
    history = [("saved", "1.5", 1), ("deleted", "1.5", 2), ("saved", "1.50", 2), ("saved", "1.50", 3)]

    def event(action, key, version):
        fields = {"id": f"{version:032}", "type": f"product.{action}", "subject": key, "version": str(version)}
        fields["data"] = f'{{"n": {version}}}'
        return decode("products", {name.encode(): value.encode() for name, value in fields.items()})

    def apply(*changes):
        try:
            with services.store.transaction():
                apply_changes(copy, Ledger("store", "public"), services.store, [event(*each) for each in changes])
        except psycopg.errors.UniqueViolation:
            return False
        return True

    def load():
        services.store.execute("DELETE FROM entity_versions; DELETE FROM prices; INSERT INTO prices VALUES (1.500, 0)")

    for order in itertools.permutations(history):
        load()
        failed = [change for change in order if not apply(change)]
        assert all(map(apply, failed))
        assert rows(services) == [("1.50", 3, None)], order

    load()
    apply(history[0])
    services.store.execute("UPDATE prices SET note = 'ours'")
    assert apply(*history[1:3])
    assert rows(services) == [("1.50", 2, "ours")]


def test_keys_that_only_the_copy_takes_as_equal_do_not_overwrite_each_other(services):
    create(services, "text", "numeric")
    services.catalog.execute("INSERT INTO products VALUES ('1.5', 1)")
    services.start()
    services.catalog.execute("INSERT INTO products VALUES ('1.50', 2)")
    services.until(lambda: services.store.value("SELECT count(*) FROM message_failures"))
    for _ in range(2):
        assert services.resync() == Differences(rejected=1, rejected_key="1.50")
        assert rows(services) == [("1.5", 1, None)]
