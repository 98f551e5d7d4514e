"""Every acceptance case in `tests/cases.md` has a test that CI runs."""

import ast
import re

from tests.support.paths import ROOT


def test_every_acceptance_case_is_listed_and_tested():
    listed = re.findall(r"^\| O-(\d\d) \|", (ROOT / "tests/cases.md").read_text(), re.MULTILINE)
    assert listed == [f"{number:02}" for number in range(1, 99)]
    sources = (file.read_text() for file in (ROOT / "tests").rglob("test_*.py"))
    in_ci = (
        node.name
        for source in sources
        if "def test_o_" in source
        for node in ast.parse(source).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and "pytest.mark.extended" not in map(ast.unparse, node.decorator_list)
    )
    prefixes = "".join(re.findall(r"\btest((?:_o_\d\d)+)", " ".join(in_ci)))
    assert set(re.findall(r"\d\d", prefixes)) == set(listed)
