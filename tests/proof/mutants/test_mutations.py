"""Mutations change only logic, and the result still compiles."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.proof.mutants.mutations import mutations

PYTHON = '''
"""Not this: 1 < 2 and 3."""
def seal(self, a, b):
    """Nor this: SELECT 1 WHERE a = b AND c."""
    _log.info("nor %d", a + 1)
    if a < 1 and not (b or a):
        self.done(a, b)
        return
    return self.execute("SELECT a FROM b WHERE a = %s AND b <= %s ORDER BY a")
'''
LUA = """-- nothing here: a == b and c
local n = #list
if a == 'x == y' and n > 0 then call('HSET', key, 'a', n) end
"""


@pytest.mark.parametrize(
    ("suffix", "text", "some"),
    [
        (
            ".py",
            PYTHON,
            {
                ("<", "<="),
                ("1", "2"),
                ("a < 1", "True"),
                ("not ", ""),
                ("b", "False"),
                ("self.done(a, b)", "pass"),
                ("a, b", "b, a"),
                ("return", "pass"),
                ("a = %s", "(TRUE OR (a = %s))"),
                ("ORDER BY a", ""),
                ("<=", "<"),
            },
        ),
        (".lua", LUA, {("==", "~="), ("and", "or"), (">", ">="), ("0", "1"), ("call('HSET', key, 'a', n)", "")}),
    ],
)
def test_only_logic_is_mutated(tmp_path: Path, suffix: str, text: str, some: set[tuple[str, str]]) -> None:
    path = tmp_path / f"module{suffix}"
    path.write_text(text)

    found = mutations(path, path.name)

    assert some <= {(text[one.start : one.end], one.new) for one in found}
    ignored = ("Not this", "Nor this", "_log", "-- nothing")
    assert not [one for one in found if text.splitlines()[one.line - 1].strip().startswith(ignored)]
    assert len({one.name for one in found}) == len(found)
    for one in found if suffix == ".py" else ():
        compile(one.applied(text), path.name, "exec")
