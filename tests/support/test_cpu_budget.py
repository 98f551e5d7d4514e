"""The report of quick tests that exceed their CPU budget."""

import re

import pytest

from tests.support.user_project import run_pytest

TESTS = """
import subprocess, sys, time
import pytest

BURN = "import time; end = time.process_time() + 0.3\\nwhile time.process_time() < end: pass"

@pytest.fixture(scope="module")
def shared():
    exec(BURN)

def test_computes():
    exec(BURN)

def test_starts_a_process():
    subprocess.run([sys.executable, "-c", BURN])

def test_waits_after_a_shared_fixture(shared):
    time.sleep(0.3)

@pytest.mark.long
def test_marked():
    exec(BURN)
"""


@pytest.mark.long
def test_only_unmarked_tests_that_use_the_cpu_are_listed(tmp_path):
    options = ["-p", "tests.support.cpu_budget", "--cpu-budget=0.2"]
    status, output = run_pytest(tmp_path, *options, files={"test_it.py": TESTS}, forked=True)
    assert status == 0, output
    assert set(re.findall(r"^[\d.]+ s test_it.py::(\w+)", output, re.MULTILINE)) == {
        "test_computes",
        "test_starts_a_process",
    }
