"""A pytest plugin that measures coverage and runs the covering tests against each mutant."""

from __future__ import annotations

import argparse
import os
import random
import re
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.proof.mutants.forking import forked
from tests.proof.mutants.mutations import Mutation, functions
from tests.proof.mutants.patching import apply_mutation, track_scripts
from tests.proof.mutants.results import load_results, read_json, write_json
from tests.proof.mutants.targets import (
    ANYWHERE,
    MODULES,
    TESTS,
    covering_tests,
    equivalent,
    mutations_of,
    place_of,
)

#: Test time budget per mutant, and the limit per test, both measured without mutations.
SECONDS, LONGEST_SECONDS = 10.0, 5.0
#: Timeout per test while measuring coverage.
_HANGS_SECONDS = 10.0
#: Number of mutants per control run.
CONTROL = 25
#: Errors from mutants that are not valid SQL or Lua. These do not count towards the score.
_INVALID = re.compile(
    r"syntax error at or near|Error compiling script|IndeterminateDatatype|DatatypeMismatch|must be type boolean"
)


class Runner:
    """A pytest plugin that replaces the test loop with mutation testing."""

    def __init__(self, arguments: argparse.Namespace, out: Any) -> None:
        self._arguments = arguments
        self._build = Path(arguments.build)
        self._out = out
        self._reports: list[pytest.TestReport] = []
        self._results, self._tests = load_results(self._build, "results"), load_results(self._build, "tests")
        self.failed = False

    def log(self, text: str) -> None:
        print(text, file=self._out, flush=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            self.log("the tests cannot be collected: see build/mutants/pytest-*.log")
            self.failed = True
            return True
        if self._arguments.coverage:
            self._measure_coverage(session)
        else:
            self._warm_up(session)
            self._test_mutants(session, {item.nodeid: item for item in session.items})
        return True

    def _save(self, kind: str, name: str, output: dict[str, Any]) -> None:
        path = self._build / f"{kind}-{self._arguments.part}.json"
        write_json(path, read_json(path) | {name: output})

    def _warm_up(self, session: pytest.Session) -> None:
        """Set up the servers and the template databases before forking."""
        wanted = [
            {"_outbox_template", "outbox_redis_url"},
            {"partitioned_template", "_shared_databases"},
            {"server_urls"},
        ]
        for item in session.items:
            names = set(getattr(item, "fixturenames", ()))
            if found := next((selected for selected in wanted if selected <= names), None):
                wanted.remove(found)
                self._run(session, item)

    def _run(self, session: pytest.Session, item: pytest.Item) -> str | None:
        """Run a test and return its failure report, if any. Session fixtures stay active."""
        self._reports.clear()
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=session)
        return next((str(report.longrepr) for report in self._reports if report.failed), None)

    # --- coverage ---

    def _measure_coverage(self, session: pytest.Session) -> None:
        """Run each new test once, recording its duration and coverage."""
        files = sorted({item.nodeid.partition("::")[0] for item in session.items})
        ours = set(files[self._arguments.part :: self._arguments.processes])
        new = [i for i in session.items if i.nodeid not in self._tests and i.nodeid.partition("::")[0] in ours]
        if new:
            self._warm_up(session)
        path = self._build / f"tests-{self._arguments.part}.json"
        done, measured = 0, read_json(path)
        while left := new[done:]:
            file = left[0].nodeid.partition("::")[0]
            selected = [item for item in left if item.nodeid.startswith(f"{file}::")]
            self.log(f"measuring coverage: {done} of {len(new)}, now {file}")
            for output in forked(partial(self._record_coverage, session, selected), lambda _: _HANGS_SECONDS):
                if isinstance(output, list):
                    measured[output[0]] = output[1]
                    done += 1
            if selected[-1].nodeid not in measured:  # a test hung; the rest continue in a new process
                hung = new[done].nodeid
                measured[hung] = {"seconds": _HANGS_SECONDS, "places": [], "failed": True, "at": 0.0}
                # Tracing makes timeout tests hang before Python 3.11.9, so retry without coverage.
                untraced = partial(self._record_coverage, session, [new[done]], traced=False)
                measured |= [
                    output for output in forked(untraced, lambda _: _HANGS_SECONDS) if isinstance(output, list)
                ]
                done += 1
            write_json(path, measured)

    def _record_coverage(
        self, session: pytest.Session, selected: Sequence[pytest.Item], emit: Callable[[Any], None], traced: bool = True
    ) -> None:
        from coverage import Coverage

        scripts = track_scripts()
        for number, item in enumerate(selected):
            emit(number)
            scripts.clear()
            covered = Coverage(data_file=None, include=[module for module in MODULES if module.endswith(".py")])
            covered.set_option("run:disable_warnings", ["no-data-collected"])
            began = time.perf_counter()
            if traced:
                covered.start()
            failure = self._run(session, item)
            if traced:
                covered.stop()
            seconds = time.perf_counter() - began
            data, places = covered.get_data(), sorted(scripts) if traced else [ANYWHERE]
            for file in data.measured_files():
                path = os.path.relpath(file)
                known = functions(Path(path).read_text())
                places += [place_of(path, known, line) for line in data.lines(file) or ()]
            test = {"seconds": round(seconds, 3), "places": places, "failed": failure is not None, "at": time.time()}
            emit([item.nodeid, test])

    # --- mutants ---

    def _test_mutants(self, session: pytest.Session, items: dict[str, pytest.Item]) -> None:
        arguments, justified = self._arguments, equivalent()
        by_place = defaultdict(list)
        for name, test in self._tests.items():
            if name in items and not test["failed"] and test["seconds"] <= LONGEST_SECONDS:
                for place in test["places"]:
                    by_place[place].append(name)
        wanted = []
        for module in MODULES:
            if arguments.only and not any(
                re.search(rf"(^|/){re.escape(only)}([./]|$)", module) for only in arguments.only
            ):
                continue
            selected = mutations_of(module)
            random.Random(arguments.seed).shuffle(selected)
            wanted += selected[: arguments.sample]
        if arguments.repeat:
            named = [
                mutation for module in MODULES for mutation in mutations_of(module) if mutation.name in arguments.repeat
            ]
            wanted = named + (wanted if arguments.only else [])
        kills: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        for mutation in wanted:
            if (found := self._results.get(mutation.name)) and found["outcome"] == "killed":
                kills[mutation.path, mutation.function][found["by"]] += 1
                kills[mutation.path, "*"][found["by"]] += 1
        began, tried = time.monotonic(), 0
        wanted = wanted[arguments.part :: arguments.processes]
        for number, mutation in enumerate(wanted, 1):
            before = self._results.get(mutation.name)
            again = mutation.name in arguments.repeat or (
                arguments.again and before and before["outcome"] in ("survived", "open", "not tried")
            )
            if mutation.name in justified or (before and not again):
                continue
            text = Path(mutation.path).read_text()
            known, module_kills = kills[mutation.path, mutation.function], kills[mutation.path, "*"]
            last = before["at"] if before else 0.0

            def priority(
                name: str, known: Any = known, module_kills: Any = module_kills, last: float = last
            ) -> tuple[bool, int, float]:
                """Order new tests first, then by kills, then by speed."""
                test = self._tests[name]
                return test["at"] <= last, -known[name], test["seconds"] / (1 + module_kills[name])

            passed = set(before.get("passed", ())) if before and mutation.name not in arguments.repeat else set[str]()
            tests = sorted(covering_tests(mutation, text, by_place) - passed, key=priority)
            if passed and not tests:
                continue
            selected, seconds = [], 0.0
            for name in tests:
                seconds += self._tests[name]["seconds"]
                if seconds > arguments.seconds and selected:
                    break
                selected.append(name)
            found = self._test_mutant(session, mutation, [items[name] for name in selected])
            if found["outcome"] == "killed":
                known[found["by"]] += 1
                module_kills[found["by"]] += 1
            if found["outcome"] == "survived":
                found["passed"] = sorted(passed | set(selected))
                if len(selected) < len(tests) or arguments.tests != TESTS:
                    found["outcome"] = "open"
            self._save("results", mutation.name, found | {"at": time.time()})
            tried += 1
            self.log(
                f"{number}/{len(wanted)} {mutation.name} {found['outcome']:<8} {found['seconds']:5.1f} s  "
                f"{mutation.path}:{mutation.line} {mutation.function}  {found.get('by', '')}"
            )
            if found["outcome"] in ("survived", "open"):
                self.log(
                    f"{mutation.shown(text)}\n  {len(passed) + len(selected)} of {len(passed) + len(tests)} tests; "
                    f"to reproduce: make mutants ARGS='--repeat {mutation.name}'\n"
                )
            if mutation.name in arguments.repeat and found.get("output") and not arguments.only:
                self.log(found["output"])
            if tried % CONTROL == 0 and selected:
                control = self._test_mutant(session, None, [items[name] for name in selected])
                self._save("results", f"control {mutation.name}", control | {"at": time.time()})
                if control["outcome"] != "survived":
                    self.log(f"control run failed: {control}")
            if arguments.minutes and time.monotonic() - began > arguments.minutes * 60:
                self.log("time limit reached; run the same command to resume")
                break

    def _test_mutant(
        self, session: pytest.Session, mutation: Mutation | None, items: Sequence[pytest.Item]
    ) -> dict[str, Any]:
        began = time.monotonic()
        if not items:
            return {"outcome": "survived", "seconds": 0.0}

        def run(emit: Callable[[Any], None]) -> None:
            if mutation:
                apply_mutation(mutation, text)
            for number, item in enumerate(items):
                emit(number)
                if failure := self._run(session, item):
                    emit([item.nodeid, failure[-3000:]])
                    return
            emit("survived")

        def limit(number: int) -> float:
            return 10 + 10 * float(self._tests[items[number].nodeid]["seconds"])

        path = Path(mutation.path if mutation else MODULES[0])
        text = path.read_text()
        at, last = 0, None
        try:
            if mutation:
                path.write_text(mutation.applied(text))
            for output in forked(run, limit):
                at, last = (output, None) if isinstance(output, int) else (at, output)
        finally:
            path.write_text(text)
        seconds = round(time.monotonic() - began, 1)
        match last:
            case "survived":
                return {"outcome": "survived", "seconds": seconds}
            case ["", output]:
                return {"outcome": "not tried", "seconds": seconds, "output": output[-600:]}
            case [test, output]:
                outcome = "invalid" if _INVALID.search(output) else "killed"
                return {"outcome": outcome, "seconds": seconds, "by": test, "output": output[-600:]}
        output = "the test hung or crashed"
        if mutation and self._test_mutant(session, None, [items[at]])["outcome"] != "survived":
            return {
                "outcome": "not tried",
                "seconds": seconds,
                "output": f"{output}, even without the mutation",
            }
        return {"outcome": "killed", "seconds": seconds, "by": items[at].nodeid, "output": output}
