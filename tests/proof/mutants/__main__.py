"""Command line of the mutation tests."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.proof import evidence, mutants
from tests.proof.mutants.results import report
from tests.proof.mutants.runner import SECONDS, Runner
from tests.proof.mutants.targets import (
    TEST_FILTER,
    TESTS,
)
from tests.support.paths import ROOT


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make mutants ARGS=…", description=mutants.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="MODULE",
        help="a package, module or path, such as relay or outbox/store/windows.py; may be repeated",
    )
    parser.add_argument("--sample", type=int, metavar="N", help="random mutants per module; default: all")
    parser.add_argument("--seed", type=int, default=1, metavar="S", help="seed for the order and the sample")
    parser.add_argument("--minutes", type=float, help="time limit; run the same command to resume")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="test time per mutant (%(default)s)")
    parser.add_argument("--again", action="store_true", help="retest undetected mutants")
    parser.add_argument(
        "--repeat", action="append", default=[], metavar="NAME", help="retest this mutant and print the failure"
    )
    parser.add_argument("--fresh", action="store_true", help="measure coverage again, after large changes")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    parser.add_argument("--tests", nargs="+", default=TESTS, metavar="PATH", help="tests to run (%(default)s)")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), metavar="N", help="default: %(default)s")
    parser.add_argument("--build", default="", help=argparse.SUPPRESS)
    parser.add_argument("--part", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--coverage", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.build:
        return _run_in_copy(arguments)
    build = ROOT / "build/mutants"
    if arguments.fresh:
        for path in build.glob("tests-*.json"):
            path.unlink()
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}
    ignored = shutil.ignore_patterns(".git", ".venv", "build", ".mypy_cache", ".ruff_cache")
    command = [sys.executable, "-m", "tests.proof.mutants", *sys.argv[1:], f"--build={build}"]
    for step in (["--coverage"], []):
        running = []
        for part in range(arguments.processes):
            tree = build / f"tree-{part}"
            shutil.rmtree(tree, ignore_errors=True)
            shutil.copytree(ROOT, tree, ignore=ignored)
            (tree / ".venv").symlink_to(ROOT / ".venv")
            inside = environment | {"PYTHONPATH": str(tree)}
            running.append(subprocess.Popen([*command, f"--part={part}", *step], cwd=tree, env=inside))
        try:
            statuses = [process.wait() for process in running]
        except KeyboardInterrupt:  # the children also receive the signal
            print("interrupted; run the same command to resume")
            break
        if any(statuses):
            return 2
    undetected, figures = report(build)
    if arguments.record and figures:
        evidence.record("mutants", figures)
    return int(undetected > 0)


def _run_in_copy(arguments: argparse.Namespace) -> int:
    """Run pytest in the copied tree, with its output redirected to a file."""
    os.nice(19)
    out = os.fdopen(os.dup(1), "w")
    log = os.open(Path(arguments.build) / f"pytest-{arguments.part}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(log, 1)
    os.dup2(log, 2)
    runner = Runner(arguments, out)
    status = pytest.main([*arguments.tests, "-q", "-m", "not extended", "-k", TEST_FILTER], plugins=[runner])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        runner.log(f"pytest ended with {status!r}: see {arguments.build}/pytest-{arguments.part}.log")
        return 2
    return int(runner.failed)


if __name__ == "__main__":
    sys.exit(main())
