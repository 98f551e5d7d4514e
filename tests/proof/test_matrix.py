"""The choice of what a failed cell of the matrix repeats."""

import pytest

from tests.proof.matrix import failed_tests

LOG = """\
FAILED tests/a/test_b.py::test_c[one value] - AssertionError: tests/other.py
FAILED tests/a/test_b.py::test_c[another]
FAILED tests/a/test_d.py::test_e@group - KeyError
"""


@pytest.fixture
def log(tmp_path):
    path = tmp_path / "cell.log"
    path.write_text(LOG)
    return path


def test_only_the_failed_tests_are_repeated(log):
    assert failed_tests(log, {"passed": 9, "failed": 3}) == ["tests/a/test_b.py::test_c", "tests/a/test_d.py::test_e"]


@pytest.mark.parametrize("earlier", [None, {"passed": 9, "failed": 4}], ids=["source changed", "soak failed too"])
def test_whole_cell_is_repeated(log, earlier):
    assert failed_tests(log, earlier) == []
