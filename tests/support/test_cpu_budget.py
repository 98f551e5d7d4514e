"""The reports of what tests cost."""

import re
from xml.etree import ElementTree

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


@pytest.mark.long
def test_costs_are_stored_by_test_and_listed_by_file(tmp_path):
    options = ["-p", "tests.support.cpu_budget", "--costliest-files=1", f"--junitxml={tmp_path / 'junit.xml'}"]
    status, output = run_pytest(tmp_path, *options, files={"test_it.py": TESTS}, forked=True)
    assert status == 0, output
    [(duration, cpu_time)] = re.findall(r"^ *([\d.]+) s +([\d.]+) s  test_it.py$", output, re.MULTILINE)
    stored = ElementTree.parse(tmp_path / "junit.xml")
    durations = [float(test.get("time")) for test in stored.iter("testcase")]
    cpu_times = [float(each.get("value")) for each in stored.iterfind(".//property[@name='cpu_seconds']")]
    assert len(durations) == len(cpu_times) == 4
    assert (float(duration), float(cpu_time)) == pytest.approx((sum(durations), sum(cpu_times)), abs=0.1)
