"""Every acceptance case in `tests/cases.md` has a test that CI runs."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.fixture(scope="module")
def cases() -> dict[str, set[tuple[str, str]]]:
    """Return the file and name of each listed test, by case."""
    sections = (ROOT / "tests/cases.md").read_text().split("\n## ")[1:]
    return {section.partition(":")[0]: set(re.findall(r"`(\S+)::(\S+)`", section)) for section in sections}


def test_every_case_has_tests(cases):
    assert [case for case, tests in cases.items() if tests] == [f"O-{number:02}" for number in range(1, 99)]


def test_every_listed_test_exists(cases):
    listed = set().union(*cases.values())
    assert [(file, name) for file, name in listed if f"def {name}(" not in (ROOT / file).read_text()] == []


@pytest.mark.long
def test_ci_runs_a_test_of_every_case(cases):
    """Asks pytest, because a marker may be set on a module, a function or a parameter."""
    files = sorted({file for tests in cases.values() for file, _ in tests})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "not extended and not docker", *files]
    output = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    in_ci = set(re.findall(r"^(\S+\.py)::(\w+)", output, re.MULTILINE))
    assert [case for case, tests in cases.items() if tests.isdisjoint(in_ci)] == []
