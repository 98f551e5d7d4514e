"""Each mechanism has one owner in the source, and INTERNALS.md lists the uses of private APIs."""

import ast
import re
from functools import cache

import pytest

from tests.support.paths import ROOT

#: Attributes that read the stack or a traceback's frames.
_FRAMES = {"f_back", "f_code", "f_globals", "f_locals", "clear_frames"}


@cache
def sources():
    files = [*(ROOT / "outbox").rglob("*.py"), *(ROOT / "consumer").rglob("*.py")]
    return {str(file.relative_to(ROOT)): file.read_text() for file in files}


@pytest.mark.parametrize(
    ("pattern", "owners"),
    [
        (
            r"psycopg\.(\w+\.)?connect\(",
            ["outbox/postgres/connections.py", "consumer/processing/lending/adapters/async_engine.py"],
        ),
        (r"sys\.executable", ["outbox/cli/interpreter.py"]),
        (r"""\.wait = |wait=wait\b|\["wait"\]|del \w+\.wait\b""", ["outbox/postgres/watchdog.py"]),
        (r"addaudithook", []),
        (r"processed\.barrier\(", ["consumer/processing/gateway.py"]),
        (r"\.reverted = ", ["consumer/processing/barrier.py"]),
        (r"\.in_doubt = ", ["consumer/processing/runner.py"]),
    ],
)
def test_mechanism_has_one_owner(pattern, owners):
    assert [name for name, text in sources().items() if re.search(pattern, text) and "transport" not in name] == owners


def uses_private_api(text):
    """Whether a module reads frames, or names a private attribute of an object that it neither defines nor assigns."""
    nodes = list(ast.walk(ast.parse(text)))
    used = {node.name for node in nodes if isinstance(node, ast.alias)}
    defined = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    defined |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    for node in nodes:
        if isinstance(node, ast.Attribute):
            is_own = isinstance(node.value, ast.Name) and node.value.id in ("self", "cls")
            is_inherited = isinstance(node.value, ast.Call) and ast.unparse(node.value) == "super()"
            (defined if is_own or is_inherited else used).add(node.attr)
    used |= set(re.findall(r'getattr\([^,]+, "(_\w+)"', text))
    defined |= {"_meta", "_exit", "_replace", "_asdict", "_fields"}  # documented, in Django, `os` and named tuples
    return any(name in _FRAMES or re.match(r"_[^_]", name) for name in used - defined)


@pytest.mark.long
def test_every_use_of_a_private_api_is_listed_with_a_test():
    page = (ROOT / "INTERNALS.md").read_text()
    section = page.partition("## Private APIs and stack frames")[2].partition("\n#")[0]
    rows = [row for row in section.splitlines() if row.startswith("| `")]
    listed = {module for row in rows for module in re.findall(r"`(\S+\.py)`", row.split("|")[1])}
    assert {name for name, text in sources().items() if uses_private_api(text)} - listed == set()
    assert [name for name in listed if not (ROOT / name).exists()] == []
    tests = "".join(file.read_text() for file in (ROOT / "tests").rglob("test_*.py"))
    for row in rows:
        guards = re.findall(r"`(test_\w+)`", row)
        assert guards, row
        assert [name for name in guards if f"def {name}(" not in tests] == []
