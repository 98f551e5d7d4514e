"""The fixtures, `Rehearsal` and `eager` work in an application's tests that set the time."""

from itertools import product
from pathlib import Path

import pytest

from tests.support.user_project import run_pytest

CASES = Path(__file__).with_name("clock_cases.py")
CLOCKS = map("-".join, product(["freezegun", "time_machine"], ["frozen", "ticking"], ["past", "future"]))
IN_CI = "freezegun-frozen-past", "time_machine-frozen-future and (timeouts or one_clock)"
VARIANTS = [pytest.param(name, marks=pytest.mark.extended) for name in CLOCKS if name not in IN_CI]


@pytest.mark.long
@pytest.mark.parametrize("clock", [*IN_CI, *VARIANTS])
def test_application_under_a_test_clock(tmp_path, clock):
    code, output = run_pytest(tmp_path, "-k", clock, "-x", "--timeout=60", files={"test_cases.py": CASES.read_text()})
    assert code == 0, output
