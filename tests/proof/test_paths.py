"""The proofs refer to existing files and mutants."""

from __future__ import annotations

import re
from itertools import chain

import pytest

from tests.proof import matrix
from tests.proof.mutants import targets
from tests.support.paths import ROOT


def test_source_and_test_paths_exist() -> None:
    paths = chain(targets.MODULES, targets.TESTS, *matrix.TESTS.values())
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.long
def test_equivalent_mutants_exist() -> None:
    modules = set(re.findall(r"^    (\S+\.(?:py|lua))\b", targets.EQUIVALENT.read_text(), re.MULTILINE))
    assert modules <= set(targets.MODULES)
    names = {mutation.name for module in modules for mutation in targets.mutations_of(module)}
    assert targets.equivalent().keys() - names == set()
