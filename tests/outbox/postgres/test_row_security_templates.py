"""Every statement in the source that reads one of the library's tables gets an effective guard."""

import ast
import re
from importlib import import_module

import pytest

from consumer.ledger.statements import TABLES as LEDGER_TABLES
from outbox.postgres import row_security
from outbox.store.statements import TABLES as OUTBOX_TABLES
from tests.support.paths import ROOT

TABLES = {*LEDGER_TABLES, *OUTBOX_TABLES, "partition"}
STATEMENT = re.compile(r"\s*(WITH|SELECT|INSERT|UPDATE|DELETE)\b")
#: The beginnings of statements whose main query or WHERE clause is appended at run time.
UNFINISHED = {
    "consumer.ledger.gaps": ("UPDATE {consumer_gaps} SET cause", "DELETE FROM {consumer_gaps}"),
    "outbox.store.retention": ("WITH backlog AS",),
}


def texts(node, constants):
    """Yield the strings in a syntax tree. The fields of an f-string are filled in if they name a module's constants."""
    if isinstance(node, ast.JoinedStr):
        parts = [
            each.value if isinstance(each, ast.Constant) else constants.get(ast.unparse(each.value), "")
            for each in node.values
        ]
        yield "".join(map(str, parts))
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from texts(child, constants)


def statements():
    """Yield each module's name with the templates that it contains, or assembles when it is imported."""
    for path in sorted([*ROOT.glob("outbox/**/*.py"), *ROOT.glob("consumer/**/*.py")]):
        source = path.read_text()
        if "django" in path.parts or TABLES.isdisjoint(row_security._READ.findall(source)):
            continue
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
        constants = {name: value for name, value in vars(import_module(module)).items() if isinstance(value, str)}
        for text in {*texts(ast.parse(source), constants), *constants.values()}:
            for statement in row_security._split(text):
                if STATEMENT.match(statement) and not TABLES.isdisjoint(row_security._READ.findall(statement)):
                    yield module, statement


def is_guarded(statement):
    """A guard in a WHERE clause precedes the condition, so a top-level OR would bypass it."""
    tokens = [token for token, _ in row_security._outer_tokens(row_security._with_guard(statement))]
    if "{guard}" not in tokens:
        return False
    at = tokens.index("{guard}")
    return tokens[at - 1] == "OFFSET" or "OR" not in tokens[at:]


@pytest.mark.parametrize("statement", ["DELETE FROM {outbox}", "DELETE FROM {outbox} WHERE a OR b"])
def test_missing_or_bypassed_guard_is_recognized(statement):
    assert not is_guarded(statement)


@pytest.mark.long
def test_every_template_is_guarded():
    found = list(statements())
    assert len(found) > 200
    unguarded = [
        (module, statement)
        for module, statement in found
        if not is_guarded(statement) and not " ".join(statement.split()).startswith(UNFINISHED.get(module, ()))
    ]
    assert unguarded == []
