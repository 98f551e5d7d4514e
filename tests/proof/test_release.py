"""The release check, in a repository of its own."""

import json
import subprocess
from types import SimpleNamespace

import pytest

from tests.proof import evidence, release
from tests.proof.evidence import current_commit

pytestmark = pytest.mark.long


def commit_all(root):
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in (["add", "."], [*identity, "commit", "--message=Change"]):
        subprocess.run(["git", *arguments], cwd=root, check=True, capture_output=True)


@pytest.fixture
def root(tmp_path):
    subprocess.run(["git", "init"], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "outbox").mkdir()
    (tmp_path / "outbox/relay.py").write_text("")
    commit_all(tmp_path)
    return tmp_path


def passing_results(root):
    result = {"commit": current_commit(root), "failures": 0}
    return {name: result | {label: minimum} for name, (label, minimum) in release.REQUIRED.items()}


def test_manual_may_change_after_the_proofs(root):
    results = passing_results(root)
    (root / "README.md").write_text("new")
    commit_all(root)
    assert list(release.problems(results, root)) == []


@pytest.mark.parametrize("is_committed", [True, False])
@pytest.mark.parametrize("file", ["outbox/relay.py", "outbox/new.lua", "pyproject.toml"])
def test_changed_source_outdates_every_result(root, file, is_committed):
    results = passing_results(root)
    (root / file).write_text("changed")
    if is_committed:
        commit_all(root)
    found = list(release.problems(results, root))
    assert len(found) == len(results)
    assert all(file in problem for problem in found)


PYTHON = '''"""Module."""
class A:
    """Class."""
    async def f(self):
        """Method."""
        return "a"  # b
'''
COMMAND = 'add("--force", help="Skip the check."); print(f"{count} were done"); sys.exit(1)\n'
EDITS = [
    ("outbox/relay.py", PYTHON, "Module.", "Another\nmodule.", False),
    ("outbox/relay.py", PYTHON, '    """Class."""\n', "", False),
    ("outbox/relay.py", PYTHON, "Method", "Coroutine", False),
    ("outbox/relay.py", PYTHON, "# b", "# c", False),
    ("outbox/relay.py", PYTHON, '"a"', '"a # b"', True),
    ("outbox/relay.py", PYTHON, "class A:", "class A", True),
    ("outbox/add.lua", "-- a\nreturn 1\n", "-- a", "-- b\n  -- c", False),
    ("outbox/add.lua", "-- a\nreturn 1\n", "-- a", "--[[ a", True),
    ("outbox/add.lua", "-- a\nreturn 1\n", "return", "-- return", True),
    ("outbox/schema.sql", "-- a\nSELECT '-- b';\n", "-- a", "-- c", False),
    ("outbox/schema.sql", "-- a\nSELECT '-- b';\n", "-- b", "-- c", True),
    ("pyproject.toml", 'version = "1"  # a\n', "# a", "# b", False),
    ("pyproject.toml", 'version = "1"  # a\n', '"1"', '"2"', True),
    ("outbox/page.html", "-- a\n", "a", "b", True),
    ("consumer/dashboard/app.py", "a = 1\n", "1", "2", False),
    ("consumer/testing/eager.py", "a = 1\n", "1", "2", False),
    ("pytest_outbox.py", "a = 1\n", "1", "2", False),
    ("outbox/cli/trace.py", COMMAND, "Skip the check.", "Do not check.", False),
    ("outbox/cli/trace.py", COMMAND, "{count} were done", "Finished {count} of them", False),
    ("outbox/cli/trace.py", COMMAND, "{count}", "{discard()}", True),
    ("outbox/cli/trace.py", COMMAND, "--force", "--yes", True),
    ("outbox/cli/trace.py", COMMAND, "exit(1)", "exit(0)", True),
    ("outbox/store/events.py", 'execute("DELETE FROM a")\n', "FROM a", "FROM b", True),
]


@pytest.mark.parametrize(("file", "text", "old", "new", "is_outdated"), EDITS)
def test_only_a_change_of_covered_code_outdates_the_proofs(root, file, text, old, new, is_outdated):
    (root / file).parent.mkdir(parents=True, exist_ok=True)
    (root / file).write_text(text)
    commit_all(root)
    results = passing_results(root)
    (root / file).write_text(text.replace(old, new))
    commit_all(root)
    assert bool(list(release.problems(results, root))) == is_outdated


def test_renamed_file_outdates_the_results(root):
    results = passing_results(root)
    (root / "outbox/relay.py").rename(root / "outbox/other.py")
    commit_all(root)
    assert len(list(release.problems(results, root))) == len(results)


def test_results_of_uncommitted_source_are_refused_after_it_is_reverted(root):
    (root / "outbox/relay.py").write_text("changed")
    results = passing_results(root)
    (root / "outbox/relay.py").write_text("")
    found = list(release.problems(results, root))
    assert len(found) == len(results)
    assert all("-dirty" in problem for problem in found)


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("fuzz", lambda result: None),
        ("fuzz", lambda result: {"failures": 0}),
        ("fuzz", lambda result: {"commit": result["commit"]}),
        ("endurance", lambda result: result | {"figures that grew": 1}),
        ("matrix", lambda result: result | {"cells": 1}),
        ("mutants", lambda result: result | {"commit": "00000000"}),
    ],
    ids=["missing", "no commit", "no verdict", "failed", "short", "optional"],
)
def test_one_bad_result_is_named(root, name, change):
    results = passing_results(root)
    results[name] = change(results["fuzz"])
    [problem] = release.problems(results, root)
    assert problem.startswith(f"make {name}: ")


def test_results_of_one_process_are_timed_separately(tmp_path, monkeypatch):
    stored = tmp_path / "evidence.json"
    stored.write_text('{"soak": {}}')
    readings = iter([160, 340])
    monkeypatch.setattr(evidence, "RESULTS", stored)
    monkeypatch.setattr(evidence, "_started_at", 100)
    monkeypatch.setattr(evidence, "time", SimpleNamespace(monotonic=lambda: next(readings)))
    evidence.record("fuzz", {})
    evidence.record("models", {})
    lines = [line.strip() for line in release.durations(evidence.stored_results())]
    assert lines == ["1.0 min  make fuzz", "3.0 min  make models", "not timed  make soak", "4.0 min  in total"]


@pytest.mark.parametrize("is_good", [True, False])
def test_each_scenario_of_the_comparison_must_end_well(root, is_good):
    stored = json.loads((release.ROOT / "benchmarks/behavior.json").read_text())
    column = stored["libraries"]["outbox-consumer"]
    column["commit"] = current_commit(root)
    next(iter(column["cells"].values()))["good"] = is_good
    (root / "benchmarks").mkdir()
    (root / "benchmarks/behavior.json").write_text(json.dumps(stored))
    results = passing_results(root) | {"bench-failures": release.failure_behavior(root)}
    expected = [] if is_good else ["make bench-failures: it has not passed: {'failures': 1}"]
    assert list(release.problems(results, root)) == expected
