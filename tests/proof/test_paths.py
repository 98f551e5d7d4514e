"""The proofs refer to existing files and mutants."""

from __future__ import annotations

import re
from itertools import chain

from tests.proof import matrix, mutants
from tests.support.paths import ROOT


def test_source_and_test_paths_exist() -> None:
    paths = chain(mutants.MODULES, mutants.TESTS, *matrix.TESTS.values())
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_equivalent_mutants_exist() -> None:
    modules = set(re.findall(r"^    (\S+\.(?:py|lua))\b", mutants.EQUIVALENT.read_text(), re.MULTILINE))
    assert modules <= set(mutants.MODULES)
    names = {mutation.name for module in modules for mutation in mutants.faults(module)}
    assert mutants.equivalent().keys() - names == set()
