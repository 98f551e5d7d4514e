"""Mutation testing: ``make mutants``, or ``make mutants ARGS="--only relay --sample 50"``.

A surviving mutant indicates a missing test, dead code or an equivalent change. List equivalent mutants, with a reason,
in `equivalent.txt`. `tests.proof.mutations` defines the mutations.

mutmut and cosmic-ray are unsuitable: they cannot mutate SQL or Lua, and their startup per mutant takes longer than the
tests. This runner collects tests and starts servers once per CPU. For each mutant it forks, patches the loaded code
(and the file, for subprocesses), and runs the tests that cover the statement: first those that killed mutants in the
same function, then the fastest. Periodic control runs without a mutation measure false kills.

It works on a copy in ``build/mutants`` and resumes from the results stored there. A full run takes hours. The order is
random but seeded, so a partial run is an unbiased sample.
"""

from __future__ import annotations

import argparse
import gc
import hashlib
import inspect
import json
import math
import os
import random
import re
import select
import shutil
import signal
import subprocess
import sys
import time
import types
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import _lru_cache_wrapper, partial
from pathlib import Path
from typing import Any

import pytest

from tests.proof import evidence
from tests.proof.mutations import Mutation, enclosing, functions, mutations
from tests.support.paths import ROOT

HERE = Path(__file__).parent
EQUIVALENT = HERE / "equivalent.txt"
#: Correctness-critical modules by directory, most important first.
_SOURCES = {
    "outbox/transport/stream/{}.lua": "publish marker inspect hold forget find",
    "outbox/relay/{}.py": (
        "loop sealer publisher epochs catch_up context streams backpressure failures inspection lost_events "
        "maintenance retention trimming"
    ),
    "outbox/store/{}.py": "windows batches epochs events groups inserts moves pauses retention statements status",
    "consumer/ledger/{}.py": (
        "processed versions retries dead_letters retention actions operations selection session statements"
    ),
    "consumer/worker/{}.py": "claims",
    "consumer/processing/{}.py": "runner transactions bookkeeping planning outcomes processor pipeline",
    "outbox/transport/queue/{}.lua": (
        "queue queue_publish queue_claim queue_settle queue_hold queue_group queue_inspect"
    ),
}
MODULES = [pattern.format(name) for pattern, names in _SOURCES.items() for name in names.split()]
#: Tests that may kill a mutant. They run against one Redis version.
TESTS = ["tests/outbox", "tests/consumer", "tests/migrations"]
TEST_FILTER = (
    "not redis7 and not redis8 and not browser and not compose and not plugin and not embedded and not benchmarks"
)
#: Test time budget per mutant, and the limit per test, both measured without mutations.
SECONDS, LONGEST_SECONDS = 10.0, 5.0
#: Timeout per test while measuring coverage.
_HANGS_SECONDS = 10.0
#: Placeholder for unknown coverage.
_ANYWHERE = "anywhere"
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
        self._found, self._tests = _load_results(self._build, "results"), _load_results(self._build, "tests")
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

    def _save(self, what: str, name: str, output: dict[str, Any]) -> None:
        path = self._build / f"{what}-{self._arguments.part}.json"
        _write(path, _read(path) | {name: output})

    def _warm_up(self, session: pytest.Session) -> None:
        """Set up the servers and the template database before forking."""
        wanted = [{"_outbox_template", "outbox_redis_url"}, {"server_urls"}]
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
        done, measured = 0, _read(path)
        while left := new[done:]:
            file = left[0].nodeid.partition("::")[0]
            selected = [item for item in left if item.nodeid.startswith(f"{file}::")]
            self.log(f"measuring coverage: {done} of {len(new)}, now {file}")
            for output in _forked(partial(self._record_coverage, session, selected), lambda _: _HANGS_SECONDS):
                if isinstance(output, list):
                    measured[output[0]] = output[1]
                    done += 1
            if selected[-1].nodeid not in measured:  # a test hung; the rest continue in a new process
                one = new[done].nodeid
                measured[one] = {"seconds": _HANGS_SECONDS, "places": [], "failed": True, "at": 0.0}
                # Tracing makes timeout tests hang before Python 3.11.9, so retry without coverage.
                alone = partial(self._record_coverage, session, [new[done]], traced=False)
                measured |= [output for output in _forked(alone, lambda _: _HANGS_SECONDS) if isinstance(output, list)]
                done += 1
            _write(path, measured)

    def _record_coverage(
        self, session: pytest.Session, selected: Sequence[pytest.Item], emit: Callable[[Any], None], traced: bool = True
    ) -> None:
        from coverage import Coverage

        scripts = _track_scripts()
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
            data, places = covered.get_data(), sorted(scripts) if traced else [_ANYWHERE]
            for file in data.measured_files():
                path = os.path.relpath(file)
                known = functions(Path(path).read_text())
                places += [_place(path, known, line) for line in data.lines(file) or ()]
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
            selected = faults(module)
            random.Random(arguments.seed).shuffle(selected)
            wanted += selected[: arguments.sample]
        if arguments.repeat:
            named = [one for module in MODULES for one in faults(module) if one.name in arguments.repeat]
            wanted = named + (wanted if arguments.only else [])
        kills: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        for one in wanted:
            if (found := self._found.get(one.name)) and found["outcome"] == "killed":
                kills[one.path, one.function][found["by"]] += 1
                kills[one.path, "*"][found["by"]] += 1
        began, tried = time.monotonic(), 0
        wanted = wanted[arguments.part :: arguments.processes]
        for number, one in enumerate(wanted, 1):
            before = self._found.get(one.name)
            again = one.name in arguments.repeat or (
                arguments.again and before and before["outcome"] in ("survived", "open", "not tried")
            )
            if one.name in justified or (before and not again):
                continue
            text = Path(one.path).read_text()
            known, module_kills = kills[one.path, one.function], kills[one.path, "*"]
            last = before["at"] if before else 0.0

            def priority(
                name: str, known: Any = known, module_kills: Any = module_kills, last: float = last
            ) -> tuple[bool, int, float]:
                """Order new tests first, then by kills, then by speed."""
                test = self._tests[name]
                return test["at"] <= last, -known[name], test["seconds"] / (1 + module_kills[name])

            passed = set(before.get("passed", ())) if before and one.name not in arguments.repeat else set[str]()
            tests = sorted(_tests(one, text, by_place) - passed, key=priority)
            if passed and not tests:
                continue
            selected, seconds = [], 0.0
            for name in tests:
                seconds += self._tests[name]["seconds"]
                if seconds > arguments.seconds and selected:
                    break
                selected.append(name)
            found = self._test_mutant(session, one, [items[name] for name in selected])
            if found["outcome"] == "killed":
                known[found["by"]] += 1
                module_kills[found["by"]] += 1
            if found["outcome"] == "survived":
                found["passed"] = sorted(passed | set(selected))
                if len(selected) < len(tests) or arguments.tests != TESTS:
                    found["outcome"] = "open"
            self._save("results", one.name, found | {"at": time.time()})
            tried += 1
            self.log(
                f"{number}/{len(wanted)} {one.name} {found['outcome']:<8} {found['seconds']:5.1f} s  "
                f"{one.path}:{one.line} {one.function}  {found.get('by', '')}"
            )
            if found["outcome"] in ("survived", "open"):
                self.log(
                    f"{one.shown(text)}\n  {len(passed) + len(selected)} of {len(passed) + len(tests)} tests; "
                    f"to reproduce: make mutants ARGS='--repeat {one.name}'\n"
                )
            if one.name in arguments.repeat and found.get("output") and not arguments.only:
                self.log(found["output"])
            if tried % CONTROL == 0 and selected:
                control = self._test_mutant(session, None, [items[name] for name in selected])
                self._save("results", f"control {one.name}", control | {"at": time.time()})
                if control["outcome"] != "survived":
                    self.log(f"control run failed: {control}")
            if arguments.minutes and time.monotonic() - began > arguments.minutes * 60:
                self.log("time limit reached; run the same command to resume")
                break

    def _test_mutant(
        self, session: pytest.Session, one: Mutation | None, items: Sequence[pytest.Item]
    ) -> dict[str, Any]:
        began = time.monotonic()
        if not items:
            return {"outcome": "survived", "seconds": 0.0}

        def run(emit: Callable[[Any], None]) -> None:
            if one:
                _apply(one, text)
            for number, item in enumerate(items):
                emit(number)
                if failure := self._run(session, item):
                    emit([item.nodeid, failure[-3000:]])
                    return
            emit("survived")

        def limit(number: int) -> float:
            return 10 + 10 * float(self._tests[items[number].nodeid]["seconds"])

        path = Path(one.path if one else MODULES[0])
        text = path.read_text()
        at, last = 0, None
        try:
            if one:
                path.write_text(one.applied(text))
            for output in _forked(run, limit):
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
        if one and self._test_mutant(session, None, [items[at]])["outcome"] != "survived":
            return {
                "outcome": "not tried",
                "seconds": seconds,
                "output": f"{output}, even without the mutation",
            }
        return {"outcome": "killed", "seconds": seconds, "by": items[at].nodeid, "output": output}


def faults(module: str) -> list[Mutation]:
    """Return all mutations of a module."""
    return mutations(ROOT / module, module)


def equivalent() -> dict[str, str]:
    """Return the reason for each equivalent mutant, by name."""
    lines = EQUIVALENT.read_text().splitlines() if EQUIVALENT.exists() else []
    return dict(line.split(maxsplit=1) for line in lines if line and not line.startswith(("#", " ")))


def _tests(one: Mutation, text: str, by_place: dict[str, list[str]]) -> set[str]:
    """Return the tests that cover the mutated statement or, for a definition, its uses."""
    if one.path.endswith(".lua"):
        return set(by_place[one.path])
    known = functions(text)

    def among(lines: Sequence[int]) -> set[str]:
        return {test for line in lines for test in by_place[_place(one.path, known, line)]}

    first, last = one.lines
    lines = text.splitlines()
    defined = re.match(r"\s*(?:self\.)?_?(\w+)(?:: [^=]+)? = ", lines[first - 1])
    if defined and (not one.function or one.function.endswith("__init__")):
        uses = re.compile(rf"\b_?{defined[1]}\b", re.IGNORECASE)
        places = [
            line
            for start, end, name in known
            if not name.endswith("__init__") and uses.search("\n".join(lines[start - 1 : end]))
            for line in range(start + 1, end + 1)
        ]
        if found := among(places):
            return found
    return among(range(first, last + 1)) or set(by_place[_ANYWHERE])


def _place(path: str, known: list[tuple[int, int, str]], line: int) -> str:
    """Identify a line relative to its function, so that edits elsewhere do not affect it."""
    return ":".join(map(str, (path, *enclosing(known, line))))


# --- child processes ---


def _forked(work: Callable[[Callable[[Any], None]], None], limit: Callable[[int], float]) -> Iterator[Any]:
    """Run `work` in a child and yield its messages. An integer message n sets the timeout to `limit(n)` seconds."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        status = 1
        try:
            os.close(reader)
            os.setsid()
            gc.disable()
            work(lambda output: _emit(writer, output))
            status = 0
        except BaseException as error:
            with suppress(OSError):
                _emit(writer, ["", f"{type(error).__name__}: {error}"])
        finally:
            os._exit(status)
    os.close(writer)
    seconds, rest = 60.0, b""
    try:
        while select.select([reader], [], [], seconds)[0] and (data := os.read(reader, 1 << 20)):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                output = json.loads(line)
                if isinstance(output, int):
                    seconds = limit(output)
                yield output
    finally:
        os.close(reader)
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)


def _emit(writer: int, output: Any) -> None:
    data = json.dumps(output).encode() + b"\n"
    while data:
        data = data[os.write(writer, data) :]


def _track_scripts() -> set[str]:
    """Return a set that collects the paths of the Lua scripts executed from now on."""
    from outbox.transport.redis.relayed import RelayedTransport

    executed: set[str] = set()
    texts = {module: Path(module).read_text() for module in MODULES if module.endswith(".lua")}
    run = RelayedTransport._script

    def script(self: Any, script: Any, *arguments: Any, **options: Any) -> Any:
        executed.update(module for module, text in texts.items() if text in script.text)
        return run(self, script, *arguments, **options)

    RelayedTransport._script = script  # type: ignore[method-assign]
    return executed


def _apply(one: Mutation, old: str) -> None:
    """Apply a mutation to the loaded code."""
    new = one.applied(old)
    if one.path.endswith(".lua"):
        from outbox.transport.redis.scripts import Script

        for script in [each for each in gc.get_objects() if isinstance(each, Script)]:
            text = script.text.replace(old, new)
            object.__setattr__(script, "text", text)
            object.__setattr__(script, "sha", hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())
        return
    module = sys.modules[one.path.removesuffix(".py").replace("/", ".")]
    code = compile(new, str(module.__file__), "exec")
    if one.function:
        (changed,) = [each for each in _codes(code) if each.co_qualname == one.function][-1:]
        for function in [each for each in gc.get_objects() if isinstance(each, types.FunctionType)]:
            before = function.__code__
            if (before.co_filename, before.co_qualname) == (module.__file__, one.function):
                function.__code__ = changed
        if one.function.endswith(".__init__"):  # reinitialize instances that were created during collection
            kind = getattr(module, one.function.partition(".")[0])
            names = inspect.signature(kind).parameters
            for instance in [each for each in gc.get_objects() if type(each) is kind]:
                if all(hasattr(instance, name) for name in names):
                    instance.__init__(**{name: getattr(instance, name) for name in names})
    else:
        fresh = types.ModuleType(module.__name__)
        sys.modules[module.__name__] = fresh  # dataclasses look up their module
        exec(code, vars(fresh))  # noqa: S102  # our own module
        sys.modules[module.__name__] = module
        _replace(module, fresh)
    for cached in [each for each in gc.get_objects() if isinstance(each, _lru_cache_wrapper)]:
        if str(cached.__module__).startswith(("outbox", "consumer")):
            cached.cache_clear()


def _codes(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            yield from _codes(each)


def _replace(module: types.ModuleType, fresh: types.ModuleType) -> None:
    """Update module and class constants, including imported copies."""
    plain = str | bytes | int | float | dict | set | frozenset | tuple | list | re.Pattern
    for name, value in list(vars(module).items()):
        other = getattr(fresh, name, None)
        if isinstance(value, type) and value.__module__ == module.__name__:
            for part, inside in list(vars(value).items()):
                if isinstance(inside, plain) and not part.startswith("__") and inside != vars(other).get(part):
                    setattr(value, part, vars(other)[part])
        elif isinstance(value, plain) and not name.startswith("__") and value != other:
            for each in list(sys.modules.values()):
                if vars(each).get(name) is value:
                    setattr(each, name, other)


# --- report ---


def report(build: Path) -> tuple[int, dict[str, Any]]:
    """Print each module's score. Return the number of undetected mutants and the summary figures."""
    results = _load_results(build, "results")
    justified, total, weights = equivalent(), Counter[str](), dict[str, tuple[int, float, float]]()
    print(f"\n{'':44}mutants  tried  killed  justified  survived  open  score, at least")
    for module in MODULES:
        every = faults(module)
        tried = [one for one in every if one.name in results and one.name not in justified]
        outcomes = Counter(results[one.name]["outcome"] for one in tried)
        outcomes["justified"] = sum(one.name in justified for one in every)
        if not (counted := outcomes["killed"] + outcomes["survived"] + outcomes["open"]):
            continue
        part = outcomes["killed"] / counted
        rest = max(0.0, 1 - len(tried) / len(every))
        margin = 1.96 * math.sqrt(max(part * (1 - part), 0.01) / counted * rest)
        weights[module] = len(every), part, margin
        total += outcomes
        print(
            f"{module:44}{len(every):7}{len(tried):7}{outcomes['killed']:8}{outcomes['justified']:11}"
            f"{outcomes['survived']:10}{outcomes['open']:6}  {part:.0%} ± {margin:.0%}"
        )
    if not weights:
        return 0, {}
    size = sum(size for size, _, _ in weights.values())
    part = sum(size * part for size, part, _ in weights.values()) / size
    margin = math.hypot(*(size * margin for size, _, margin in weights.values())) / size
    score = f"{part:.0%} ± {margin:.0%}"
    seconds = sum(found["seconds"] for found in results.values()) / len(results)
    controls = [found["outcome"] for name, found in results.items() if name.startswith("control ")]
    print(
        f"Score weighted by module size: {score}; {seconds:.1f} s per mutant. Open mutants have tests left to run: "
        f"use --again.\n{len(controls) - controls.count('survived')} of {len(controls)} control runs failed. "
        f"{total['not tried']} mutants could not be tested."
    )
    if unknown := justified.keys() - {one.name for module in MODULES for one in faults(module)}:
        print(f"{EQUIVALENT.name} lists unknown mutants: {' '.join(sorted(unknown))}")
    by_module = ", ".join(f"{module} {part:.0%}" for module, (_, part, _) in weights.items())
    figures = {
        "mutants": total["killed"] + total["justified"] + total["survived"] + total["open"],
        "killed": total["killed"],
        "justified": total["justified"],
        "undetected": total["survived"] + total["open"],
        "score": f"at least {score} ({by_module})",
    }
    return total["survived"] + total["open"], figures


# --- command line ---


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make mutants ARGS=…", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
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
    root, build = HERE.parents[1], HERE.parents[1] / "build/mutants"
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
            shutil.copytree(root, tree, ignore=ignored)
            (tree / ".venv").symlink_to(root / ".venv")
            inside = environment | {"PYTHONPATH": str(tree)}
            running.append(subprocess.Popen([*command, f"--part={part}", *step], cwd=tree, env=inside))
        try:
            ends = [process.wait() for process in running]
        except KeyboardInterrupt:  # the children also receive the signal
            print("interrupted; run the same command to resume")
            break
        if any(ends):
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
    status = pytest.main([*arguments.tests, "-q", "-k", TEST_FILTER], plugins=[runner])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        runner.log(f"pytest ended with {status!r}: see {arguments.build}/pytest-{arguments.part}.log")
        return 2
    return int(runner.failed)


def _read(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text()) if path.exists() else {}


def _load_results(build: Path, what: str) -> dict[str, Any]:
    """Merge the stored results of all processes, keeping the newest for each name."""
    notes = [entry for path in build.glob(f"{what}-*.json") for entry in _read(path).items()]
    return dict(sorted(notes, key=lambda entry: float(entry[1]["at"])))


def _write(path: Path, what: dict[str, Any]) -> None:
    new = path.with_suffix(".new")
    new.write_text(json.dumps(what, indent=0))
    new.replace(path)


if __name__ == "__main__":
    sys.exit(main())
