"""A short endurance run, and its check for growth. ``make endurance`` runs the full version."""

import os
import subprocess
import sys

import pytest

from tests.faults.soak.endurance import growth
from tests.faults.soak.endurance.run import Endurance
from tests.faults.soak.endurance.samples import of_process


def grown(name, values):
    return [each.name for each in growth.compare([{name: value} for value in values]) if each.has_grown]


@pytest.mark.parametrize(
    ("name", "start", "step"),
    [
        ("memory, MiB", 250, 0.1),
        ("process, descriptors", 40, 0.02),
        ("process, sockets", 20, 0.03),
        ("outbox indexes, KiB", 200, 1),
    ],
)
def test_slow_leak_counts_as_growth(name, start, step):
    assert grown(name, [start + step * number for number in range(360)]) == [name]


def test_table_that_fills_and_is_then_cleaned_periodically_has_not_grown():
    filling = [50 * number for number in range(20)]
    cleaned = [1000 + 100 * (number % 8) for number in range(340)]
    assert grown("outbox, rows", filling + cleaned) == []


def test_phase_of_a_long_cleanup_cycle_is_not_growth():
    cycle = [200] * 20 + [280] * 20
    assert grown("outbox table, KiB", cycle * 9) == []


def test_few_slow_samples_are_not_growth_of_latency():
    assert grown("order latency, ms", [6] * 355 + [1000] * 5) == []


def test_connection_pools_that_fill_late_have_not_grown():
    assert grown("process, sockets", [20] * 180 + [25] * 180) == []


@pytest.mark.skipif(sys.platform != "linux", reason="requires /proc")
def test_sockets_are_counted_apart_from_other_descriptors():
    script = "import socket; print(flush=True); input(); unconnected = socket.socket(); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        before = of_process(process.pid)
        os.write(process.stdin.fileno(), b"\n")
        process.stdout.readline()
        after = of_process(process.pid)
        process.communicate(b"\n")
    assert after["process, sockets"] == before["process, sockets"] + 1
    assert after["process, descriptors"] == before["process, descriptors"] > 0


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("soak")
def test_short_run_applies_each_effect_once(tmp_path):
    with Endurance(1, tmp_path) as run:
        samples = run.run(90)
        assert run.finish() == []
    assert run.tally["workers killed"] == 2
    assert run.tally["resyncs of a healthy copy"] == 1
    assert run.tally["resyncs of a damaged copy"] == 1
    assert run.tally["schema changes"] == 4
    assert run.tally["effects"] > 0
    assert samples[-1]["store: entity_versions, rows"] > 0
