"""What `parse` concludes from a statement's text."""

import pytest
from psycopg import sql

from consumer.processing.sql.text import Effect, parse, text_of


@pytest.mark.parametrize(
    ("text", "keyword"),
    [
        ("commit", "COMMIT"),
        ("/* a */ -- b\n End;", "END"),
        ("SELECT ';'; ROLLBACK AND CHAIN", "ROLLBACK"),
        ("SELECT '\\'; ABORT", "ABORT"),
        ("PREPARE TRANSACTION 'a'", "PREPARE TRANSACTION"),
        ("ROLLBACK WORK TO a", ""),
        ("PREPARE transaction_count AS SELECT 1", ""),
        ("""SELECT '; commit', "; commit", E'\\'; commit' -- ; commit""", ""),
        ("DO $body$ BEGIN PERFORM $$; commit$$; END $body$", ""),
    ],
)
def test_ending_a_transaction(text, keyword):
    assert parse(text).ends_transaction == keyword


@pytest.mark.parametrize(
    ("text", "control", "argument"),
    [
        ('SAVEPOINT "s1_x1";', "savepoint", "s1_x1"),
        ("RELEASE SAVEPOINT a", "release", "a"),
        ("RELEASE savepoint_1", "release", "savepoint_1"),
        ("ROLLBACK TRANSACTION TO SAVEPOINT a", "rollback", "a"),
        ("BEGIN", "begin", ""),
        ("START TRANSACTION ISOLATION LEVEL REPEATABLE READ", "begin", "repeatable read"),
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "isolation", "serializable"),
        ("SAVEPOINT a; DELETE FROM t", "", ""),
    ],
)
def test_transaction_control(text, control, argument):
    assert (parse(text).control, parse(text).argument) == (control, argument)


EFFECTS = {
    Effect.NONE: ["", "(SELECT 'insert into', updated FROM t)", "WITH a AS (TABLE t) TABLE a", "SHOW role"],
    Effect.STATE: [
        "SELECT FROM t FOR NO KEY UPDATE OF t",
        "SELECT pg_try_advisory_xact_lock(1)",
        "SET role = a",
        "SET LOCAL transaction_read_only = on",
        "LOCK t",
    ],
    Effect.WRITE: [
        "SELECT 1; TRUNCATE t",
        "CALL p()",
        "SELECT 1 INTO t",
        "WITH a AS (DELETE FROM t RETURNING *) TABLE a",
        'WITH a AS (SELECT) UPDATE ONLY "a b" AS t SET x = 1',
        "SELECT pg_notify('a', 'b')",
        "SELECT lo_unlink(1)",
        "TRUNCATE t -- too long for the cache" + "." * 5000,
    ],
}


@pytest.mark.parametrize("effect", EFFECTS)
def test_effect(effect):
    assert [text for text in EFFECTS[effect] if parse(text).effect is not effect] == []


@pytest.mark.parametrize(
    ("text", "parameters", "names", "effect"),
    [
        ("SET LOCAL App.Tenant = 1; SET LOCAL ROLE a", None, ("app.tenant", "role"), Effect.NONE),
        ("SET LOCAL TIME  ZONE 'UTC'; SET LOCAL SCHEMA 'a'", None, ("timezone", "search_path"), Effect.NONE),
        ("SELECT set_config('a.b', %s, true)", ["c"], ("a.b",), Effect.NONE),
        ("SELECT set_config($1, $2, $3)", ("a.b", "1", True), ("a.b",), Effect.NONE),
        ("SELECT set_config(%(name)s, '1', true)", {"name": "a.b"}, ("a.b",), Effect.NONE),
        ("SELECT set_config(%s, %s, %s)", ("a.b", "1", False), (), Effect.STATE),
        ("SELECT set_config('a.b', '', true), set_config('a.c', '', false)", None, ("a.b",), Effect.STATE),
        ("SELECT set_config(%s, '1', true); SELECT %s, %s", ("a.b", "c", False), ("a.b",), Effect.NONE),
        ("SELECT set_config(%(a)s, '1', true); SELECT %(b)s", {"a": "a.b", "b": False}, ("a.b",), Effect.NONE),
        ("SELECT set_config(name, value, true) FROM t", None, (), Effect.STATE),
    ],
)
def test_local_settings(text, parameters, names, effect):
    parsed = parse(text, parameters)
    assert (parsed.local_settings, parsed.effect) == (names, effect)


@pytest.mark.parametrize("name", ["Staged", '"Staged rows"', '"a""b"'])
def test_a_temporary_table_keeps_its_spelling(name):
    text = f"CREATE TEMP TABLE kept (); CREATE TEMP TABLE IF NOT EXISTS {name} (n text DEFAULT ';') ON COMMIT DROP"
    assert parse(text).dropped_at_commit == (name,)


def test_calls_are_found_outside_strings():
    assert parse("""SELECT billing."Charge" (1), 'refund(1)'""").calls == {"charge"}


def test_the_summary_has_no_values():
    assert parse("-- secret\nINSERT  INTO t VALUES ('secret')").summary == "insert into t"
    assert parse("SELECT 'secret'").summary == "select"


@pytest.mark.parametrize("query", ["COMMIT", b"COMMIT", sql.SQL("{}").format(sql.SQL("COMMIT"))])
def test_text_of(query):
    assert text_of(query, None) == "COMMIT"
