"""Every acceptance case in `tests/cases.md` has a test."""

import re

from tests.support.paths import ROOT


def test_every_acceptance_case_is_listed_and_tested():
    listed = re.findall(r"^\| O-(\d\d) \|", (ROOT / "tests/cases.md").read_text(), re.MULTILINE)
    assert listed == [f"{number:02}" for number in range(1, 99)]
    source = "".join(file.read_text() for file in (ROOT / "tests").rglob("test_*.py"))
    prefixes = "".join(re.findall(r"def test((?:_o_\d\d)+)", source))
    assert set(re.findall(r"\d\d", prefixes)) == set(listed)
