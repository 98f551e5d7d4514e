"""Make a statement fail if row-level security can hide rows of the library's tables from it.

A hidden row looks like an absent one, so a relay would skip an event, and retention would delete what is still needed.
``row_security = off`` is no remedy: it also rejects a policy that accepts every row, and it would reach handlers and
the other clients of a pooler.

Invariant: the guard is part of the statement that reads a table. Enabling row-level security or changing a policy takes
an ACCESS EXCLUSIVE lock, so neither can come between the guard and the read.
"""

# ruff: noqa: S608 - only constant SQL fragments and quoted names are interpolated

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import psycopg
from psycopg import sql

CAUSE: Final = "row-level security can hide rows of table"
REMEDY: Final = "disable it on that table, or give the role BYPASSRLS"
_REFUSAL: Final = re.compile(f"{CAUSE} .*{REMEDY}")

#: The columns of ``pg_policy`` that decide about existing rows, and about new ones.
_USING: Final = "polqual"
_WITH_CHECK: Final = "coalesce(polwithcheck, polqual)"
#: Each ``pg_policy.polcmd`` with a condition that applies to it: SELECT, then INSERT, UPDATE and DELETE.
_READING: Final = (("r", _USING),)
_ALL_ACCESS: Final = (*_READING, ("a", _WITH_CHECK), ("w", _USING), ("w", _WITH_CHECK), ("d", _USING))

#: A ``{name}`` in a template, unless it is the target of an INSERT, which fails by itself if a policy refuses it.
_READ: Final = re.compile(r"(?<!INTO )\{(\w+)\}")
#: Comments, literals and placeholders are single tokens, so that their words and parentheses are not taken for SQL.
_TOKEN: Final = re.compile(
    r"--.*|'[^']*'|%\(\w+\)s|\{\w+\}|[();]|ON\s+CONFLICT\b|FOR\s+(?:UPDATE|SHARE|KEY|NO)\b|\w+",
)
_FOLLOWS_OFFSET: Final = ("ON CONFLICT", "RETURNING", "FOR UPDATE", "FOR SHARE", "FOR KEY", "FOR NO")


def is_restricted(table: str, access: Iterable[tuple[str, str]] = _ALL_ACCESS) -> str:
    """Return an SQL condition: row-level security can hide or refuse a row of `table` for the current role.

    That is ruled out if each command has a permissive policy whose condition is ``true``, and no restrictive policy
    with another condition.

    Args:
        table: An expression for the table's OID.
    """
    checks = []
    for command, condition in access:
        accepts_all = f"pg_catalog.pg_get_expr({condition}, polrelid) = 'true'"
        applies = f"polcmd IN ('*', '{command}')"
        checks.append(f"bool_or({applies} AND polpermissive AND {accepts_all})")
        checks.append(f"bool_and(NOT {applies} OR polpermissive OR ({accepts_all}) IS NOT FALSE)")
    return f"""(pg_catalog.row_security_active({table}) AND (
        SELECT {" AND ".join(checks)} FROM pg_catalog.pg_policy, unnest(polroles) AS grantee
        WHERE polrelid = {table} AND (grantee = 0 OR pg_catalog.pg_has_role(grantee, 'USAGE'))) IS NOT TRUE)"""


def compose(template: str, names: Mapping[str, Any], tables: Collection[str]) -> str:
    """Fill in a template's ``{name}`` placeholders, and guard each of its statements against hidden rows.

    Args:
        names: As for `psycopg.sql.SQL.format`.
        tables: The placeholders that name tables.
    """
    statements = []
    for statement in _split(template):
        read = sorted({name for name in _READ.findall(statement) if name in tables})
        guard = _guard(names[name] for name in read)
        if read:
            statement = _with_guard(statement)
        statements.append(sql.SQL(statement).format(guard=guard, **names).as_string(None))
    return ";".join(statements)


def refusal_in(error: BaseException) -> str | None:
    """Return the cause and remedy if a guard raised this error. PostgreSQL quotes them in every locale."""
    if isinstance(error, psycopg.errors.UndefinedObject) and (found := _REFUSAL.search(str(error))):
        return found[0]
    return None


@contextmanager
def as_denial() -> Iterator[None]:
    """Raise a guard's error as a missing privilege, for work that a role need not be able to do."""
    try:
        yield
    except psycopg.Error as error:
        if refusal := refusal_in(error):
            raise psycopg.errors.InsufficientPrivilege(refusal) from error
        raise


def _guard(tables: Iterable[sql.Composable]) -> sql.SQL:
    """Return an expression that is 0 or fails. It reads no catalog table unless row-level security is active.

    Plain SQL cannot raise an error, so the expression asks for a setting whose name is the message. The SQLSTATE of
    that error, unlike that of a failed cast, does not blame an event's values.
    """
    oids = [f"{sql.quote(table.as_string(None))}::pg_catalog.regclass" for table in tables]
    is_active = " OR ".join(f"pg_catalog.row_security_active({oid})" for oid in oids)
    message = f"'{CAUSE} ' || secured || ' from role ' || current_user || ': {REMEDY}'"
    return sql.SQL(f"""CASE WHEN {is_active} THEN (
        SELECT count(pg_catalog.current_setting({message})) FROM unnest(ARRAY[{", ".join(oids)}]) AS secured
        WHERE {is_restricted("secured", _READING)}) ELSE 0 END""")


def _with_guard(statement: str) -> str:
    """Add ``{guard}`` to a statement.

    A query gets it as its OFFSET, which is always evaluated. In a WHERE clause it would not be, because the planner
    omits the scan of a table that no policy opens. That is harmless in an UPDATE or DELETE, which then changes nothing.
    """
    tokens = _outer_tokens(statement)
    positions = dict(reversed(tokens))  # of each token's first occurrence
    if "OFFSET" in positions:
        at = positions["OFFSET"] + len("OFFSET")
        addition = " {guard} +"
    elif "SELECT" in positions:
        at = min((start for token, start in tokens if token in _FOLLOWS_OFFSET), default=len(statement))
        addition = "\nOFFSET {guard} "
    elif "WHERE" in positions:
        at = positions["WHERE"] + len("WHERE")
        addition = " {guard} = 0 AND"
    else:
        return statement
    return statement[:at] + addition + statement[at:]


def _split(script: str) -> list[str]:
    statements = []
    start = 0
    for token, position in _outer_tokens(script):
        if token == ";":
            statements.append(script[start:position])
            start = position + 1
    return [*statements, script[start:]]


def _outer_tokens(statement: str) -> list[tuple[str, int]]:
    """Return the tokens outside parentheses, with their positions. Keywords are in upper case in every template."""
    tokens = []
    depth = 0
    for match in _TOKEN.finditer(statement):
        if match[0] == "(":
            depth += 1
        elif match[0] == ")":
            depth -= 1
        elif depth == 0:
            tokens.append((" ".join(match[0].split()), match.start()))
    return tokens
