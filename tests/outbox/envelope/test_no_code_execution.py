"""Payloads are never unpickled or evaluated."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from outbox.envelope import (
    decode,
)
from outbox.errors import UndecodableEntry
from tests.outbox.envelope.envelopes import entry, event
from tests.support.paths import ROOT

_MODULES_THAT_RUN_CODE = {
    "pickle",
    "cPickle",
    "_pickle",
    "dill",
    "cloudpickle",
    "shelve",
    "marshal",
    "yaml",
    "jsonpickle",
}
_CALLS_THAT_RUN_CODE = {"eval", "exec", "compile", "__import__"}


def runs_code(source: str) -> list[str]:
    """Return the imports and calls in a module that could execute data."""
    found = []
    for node in ast.walk(ast.parse(source)):
        names: list[str] = []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [node.module or ""]
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in _CALLS_THAT_RUN_CODE:
            found.append(node.func.id)
        found += [name for name in names if name.split(".")[0] in _MODULES_THAT_RUN_CODE]
    return found


@pytest.mark.long
def test_nothing_in_the_packages_unpickles_or_evaluates() -> None:
    files = [file for package in ("outbox", "consumer", "migrations") for file in (ROOT / package).rglob("*.py")]
    assert len(files) > 10
    assert {str(file): found for file in files if (found := runs_code(file.read_text()))} == {}


def test_code_execution_check_detects_violations() -> None:
    bad = "import pickle\nfrom yaml import load\ndef f(x):\n    import shelve.x\n    return eval(x), re.compile(x)\n"
    assert sorted(runs_code(bad)) == ["eval", "pickle", "shelve.x", "yaml"]


def test_a_pickle_is_undecodable_and_runs_nothing(tmp_path: Path) -> None:
    marker = tmp_path / "ran"
    poison = b"cposix\nsystem\n(S'touch " + str(marker).encode() + b"'\ntR."
    for fields in ({b"data": poison}, {b"job": poison}, {b"id": poison}, {poison: poison}):
        with pytest.raises(UndecodableEntry):
            decode("payments", {**entry(event()), **fields} if b"data" in fields else fields)
    assert not marker.exists()
