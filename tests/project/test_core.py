"""The guarantees, their table in tests/README.md, the `core` marker and the sabotages agree."""

import re
import subprocess
import sys

import pytest

from tests.faults.sabotage import CONTROL
from tests.proof.core import CORE, GUARDS
from tests.proof.sabotage import SABOTAGES
from tests.support.paths import ROOT


def promises(page: str) -> dict[str, set[str]]:
    """Return each promise in the page's table, without links, and the tests that its row names."""
    table = re.search(r"^\| Promise \|.*\n.*\n((?:\|.*\n)+)", (ROOT / page).read_text(), re.MULTILINE)
    assert table
    rows = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", table[1]).splitlines()
    return {row.split("|")[1].strip(): set(re.findall(r"`(test_\w+)`", row)) for row in rows}


def test_every_guarantee_has_a_guard():
    guarded = {promise for promise, tests in promises("tests/README.md").items() if tests}
    assert promises("docs/explanation/guarantees.md").keys() - guarded == set()


@pytest.mark.long
def test_the_core_suite_is_the_listed_tests_and_includes_the_guard_of_each_sabotage():
    """Asks pytest, because a test leaves the suite when all of its parameters are extended."""
    files = [file for file in (ROOT / "tests").rglob("test_*.py") if re.search(r"mark\.core\b", file.read_text())]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", CORE, *files]
    output = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    collected = set(re.findall(r"^tests/(\S+\.py)::(\w+)", output, re.MULTILINE))
    assert {test for _, test in collected} == set().union(*promises("tests/README.md").values())
    assert {(guard.file, guard.test) for guard in GUARDS.values()} - collected == set()


def test_every_sabotage_of_the_product_has_a_guard():
    assert GUARDS.keys() == SABOTAGES.keys() - {CONTROL, "reads-then-writes"}
