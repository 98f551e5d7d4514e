"""Are the tests worth anything? Put one small fault at a time into the modules that decide, and see whether a test fails:
``make mutants``, ``make mutants ARGS="--only relay --sample 50"``.

A fault that no test notices is a test that is missing, code that does nothing, or no fault. `equivalent.txt` beside this file names
those of the last kind, with the reason.

What is changed is said in `tests.proof.mutations`. It is our own since half of what decides here is SQL and Lua, in which neither
mutmut nor cosmic-ray finds anything to change; and since they begin a process for each fault, or a test session, which takes
longer than the tests. Here one session has collected the tests, and has its servers and its migrated database. For each fault it
forks, changes the code that is loaded (and the file, for the processes that tests start), and runs the tests that came by that
statement when nothing was changed: those first that have found faults in the same function, then the fastest. Now and then nothing is
changed: what fails then says how far the score can be trusted.

It works in a copy below ``build/mutants``, so one can go on editing; what has been tried is kept there, too, and not tried again.
The order is random, the same for a seed, so that also a part is a fair sample. All of them take hours. Each processor has a
process, with servers of its own.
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

HERE = Path(__file__).parent
EQUIVALENT = HERE / "equivalent.txt"
#: What decides, the most important first.
MODULES = [
    *(f"outbox/transport/{name}.lua" for name in ("publish", "marker")),
    "outbox/relay/__init__.py", "outbox/store/__init__.py", "outbox/store/moves.py",
    "consumer/ledger/__init__.py", "consumer/worker/claims.py",
    *(f"consumer/processing/{name}.py" for name in (
        "runner", "transactions", "bookkeeping", "planning", "outcomes", "processor", "pipeline",
    )),
    *(f"outbox/transport/{name}.lua" for name in (
        "inspect", "hold", "forget", "find", "queue", "queue_publish", "queue_claim", "queue_settle", "queue_hold", "queue_group",
        "queue_inspect",
    )),
]  # fmt: skip
#: The tests that are asked, on one of the servers that there are.
TESTS = ["tests/unit", "tests/contract", "tests/integration", "tests/consumer/processing/test_barrier.py"]
NOT_ASKED = (
    "not redis7 and not redis8 and not browser and not compose and not plugin and not embedded and not benchmarks"
)
#: Tests of so many seconds, as they take without a fault, are run for each; and none that takes longer than this.
SECONDS, LONGEST_SECONDS = 10.0, 5.0
#: A test that takes longer hangs.
_HANGS_SECONDS = 10.0
#: In the place of the statements that a test comes by, where they are not known.
_ANYWHERE = "anywhere"
#: How often nothing is changed: once in so many.
CONTROL = 25
#: What a database or a script says that cannot even read it: no fault that somebody could overlook.
_UNREADABLE = re.compile(
    r"syntax error at or near|Error compiling script|IndeterminateDatatype|DatatypeMismatch|must be type boolean"
)


class Runner:
    """The plugin that runs faults in the place of the tests."""

    def __init__(self, arguments: argparse.Namespace, out: Any) -> None:
        self._arguments = arguments
        self._build = Path(arguments.build)
        self._out = out
        self._reports: list[pytest.TestReport] = []
        self._found, self._tests = _known(self._build, "results"), _known(self._build, "tests")
        self.failed = False

    def say(self, text: str) -> None:
        print(text, file=self._out, flush=True)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports.append(report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            self.say("the tests cannot be collected: see build/mutants/pytest-*.log")
            self.failed = True
            return True
        if self._arguments.look:
            self._look(session)
        else:
            self._warm_up(session)
            self._try(session, {item.nodeid: item for item in session.items})
        return True

    def _note(self, what: str, name: str, said: dict[str, Any]) -> None:
        path = self._build / f"{what}-{self._arguments.part}.json"
        _write(path, _read(path) | {name: said})

    def _warm_up(self, session: pytest.Session) -> None:
        """Have the servers and the database that is cloned, once for all."""
        wanted = [{"_outbox_template", "outbox_redis_url"}, {"server_urls"}]
        for item in session.items:
            names = set(getattr(item, "fixturenames", ()))
            if found := next((some for some in wanted if some <= names), None):
                wanted.remove(found)
                self._run(session, item)

    def _run(self, session: pytest.Session, item: pytest.Item) -> str | None:
        """What the test says when it fails. The session's fixtures stay."""
        self._reports.clear()
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=session)
        return next((str(report.longrepr) for report in self._reports if report.failed), None)

    # --- which tests come by ---

    def _look(self, session: pytest.Session) -> None:
        """Run the tests that are new, each once, and note how long they take and which statements they come by."""
        files = sorted({item.nodeid.partition("::")[0] for item in session.items})
        ours = set(files[self._arguments.part :: self._arguments.processes])
        new = [i for i in session.items if i.nodeid not in self._tests and i.nodeid.partition("::")[0] in ours]
        if new:
            self._warm_up(session)
        path = self._build / f"tests-{self._arguments.part}.json"
        done, looked = 0, _read(path)
        while left := new[done:]:
            file = left[0].nodeid.partition("::")[0]
            some = [item for item in left if item.nodeid.startswith(f"{file}::")]
            self.say(f"which statements do the tests come by? {done} of {len(new)}, now {file}")
            for said in _forked(partial(self._note_places, session, some), lambda _: _HANGS_SECONDS):
                if isinstance(said, list):
                    looked[said[0]] = said[1]
                    done += 1
            if some[-1].nodeid not in looked:  # one hung; the next go on in another process
                one = new[done].nodeid
                looked[one] = {"seconds": _HANGS_SECONDS, "places": [], "failed": True, "at": 0.0}
                # Perhaps only because it was watched, as those of time limits do before Python 3.11.9: it may come by anywhere.
                alone = partial(self._note_places, session, [new[done]], watched=False)
                looked |= [said for said in _forked(alone, lambda _: _HANGS_SECONDS) if isinstance(said, list)]
                done += 1
            _write(path, looked)

    def _note_places(
        self, session: pytest.Session, some: Sequence[pytest.Item], note: Callable[[Any], None], watched: bool = True
    ) -> None:
        from coverage import Coverage

        scripts = _note_scripts()
        for number, item in enumerate(some):
            note(number)
            scripts.clear()
            covered = Coverage(data_file=None, include=[module for module in MODULES if module.endswith(".py")])
            covered.set_option("run:disable_warnings", ["no-data-collected"])
            began = time.perf_counter()
            if watched:
                covered.start()
            failure = self._run(session, item)
            if watched:
                covered.stop()
            seconds = time.perf_counter() - began
            data, places = covered.get_data(), sorted(scripts) if watched else [_ANYWHERE]
            for file in data.measured_files():
                path = os.path.relpath(file)
                known = functions(Path(path).read_text())
                places += [_place(path, known, line) for line in data.lines(file) or ()]
            test = {"seconds": round(seconds, 3), "places": places, "failed": failure is not None, "at": time.time()}
            note([item.nodeid, test])

    # --- faults ---

    def _try(self, session: pytest.Session, items: dict[str, pytest.Item]) -> None:
        arguments, justified = self._arguments, equivalent()
        by_place = defaultdict(list)
        for name, test in self._tests.items():
            if name in items and not test["failed"] and test["seconds"] <= LONGEST_SECONDS:
                for place in test["places"]:
                    by_place[place].append(name)
        wanted = []
        for module in MODULES:
            if arguments.only and not any(
                re.search(rf"(^|/){re.escape(only)}(\.|$)", module) for only in arguments.only
            ):
                continue
            some = faults(module)
            random.Random(arguments.seed).shuffle(some)
            wanted += some[: arguments.sample]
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
            known, beside = kills[one.path, one.function], kills[one.path, "*"]
            last = before["at"] if before else 0.0

            def worth(
                name: str, known: Any = known, beside: Any = beside, last: float = last
            ) -> tuple[bool, int, float]:
                """What is new since the last try comes first, then who finds faults, then who is quick."""
                test = self._tests[name]
                return test["at"] <= last, -known[name], test["seconds"] / (1 + beside[name])

            passed = set(before.get("passed", ())) if before and one.name not in arguments.repeat else set[str]()
            tests = sorted(_tests(one, text, by_place) - passed, key=worth)
            if passed and not tests:
                continue
            some, seconds = [], 0.0
            for name in tests:
                seconds += self._tests[name]["seconds"]
                if seconds > arguments.seconds and some:
                    break
                some.append(name)
            found = self._one(session, one, [items[name] for name in some])
            if found["outcome"] == "killed":
                known[found["by"]] += 1
                beside[found["by"]] += 1
            if found["outcome"] == "survived":
                found["passed"] = sorted(passed | set(some))
                if len(some) < len(tests) or arguments.tests != TESTS:
                    found["outcome"] = "open"
            self._note("results", one.name, found | {"at": time.time()})
            tried += 1
            self.say(
                f"{number}/{len(wanted)} {one.name} {found['outcome']:<8} {found['seconds']:5.1f} s  {one.path}:{one.line} "
                f"{one.function}  {found.get('by', '')}"
            )
            if found["outcome"] in ("survived", "open"):
                self.say(
                    f"{one.shown(text)}\n  {len(passed) + len(some)} of {len(passed) + len(tests)} tests; again: make mutants ARGS='--repeat {one.name}'\n"
                )
            if one.name in arguments.repeat and found.get("said") and not arguments.only:
                self.say(found["said"])
            if tried % CONTROL == 0 and some:
                control = self._one(session, None, [items[name] for name in some])
                self._note("results", f"control {one.name}", control | {"at": time.time()})
                if control["outcome"] != "survived":
                    self.say(f"nothing was changed, and yet: {control}")
            if arguments.minutes and time.monotonic() - began > arguments.minutes * 60:
                self.say("time is over; the same command goes on")
                break

    def _one(self, session: pytest.Session, one: Mutation | None, items: Sequence[pytest.Item]) -> dict[str, Any]:
        began = time.monotonic()
        if not items:
            return {"outcome": "survived", "seconds": 0.0}

        def run(note: Callable[[Any], None]) -> None:
            if one:
                _apply(one, text)
            for number, item in enumerate(items):
                note(number)
                if failure := self._run(session, item):
                    note([item.nodeid, failure[-3000:]])
                    return
            note("survived")

        def limit(number: int) -> float:
            return 10 + 10 * float(self._tests[items[number].nodeid]["seconds"])

        path = Path(one.path if one else MODULES[0])
        text = path.read_text()
        at, last = 0, None
        try:
            if one:
                path.write_text(one.applied(text))
            for said in _forked(run, limit):
                at, last = (said, None) if isinstance(said, int) else (at, said)
        finally:
            path.write_text(text)
        seconds = round(time.monotonic() - began, 1)
        match last:
            case "survived":
                return {"outcome": "survived", "seconds": seconds}
            case ["", said]:
                return {"outcome": "not tried", "seconds": seconds, "said": said[-600:]}
            case [test, said]:
                outcome = "no fault" if _UNREADABLE.search(said) else "killed"
                return {"outcome": outcome, "seconds": seconds, "by": test, "said": said[-600:]}
        said = "it hangs, or its process has died"
        if one and self._one(session, None, [items[at]])["outcome"] != "survived":
            return {
                "outcome": "not tried",
                "seconds": seconds,
                "said": f"{said}, and so it does when nothing is changed",
            }
        return {"outcome": "killed", "seconds": seconds, "by": items[at].nodeid, "said": said}


def faults(module: str) -> list[Mutation]:
    """All of a module that decides; what only tells the doctor something, at the end of the store, does not."""
    path = Path(module)
    last = path.read_text().partition("\n# --- doctor queries")[0].count("\n") + 1
    return [one for one in mutations(path, module) if one.line <= last]


def equivalent() -> dict[str, str]:
    """Names of changes that are no fault, with the reason."""
    lines = EQUIVALENT.read_text().splitlines() if EQUIVALENT.exists() else []
    return dict(line.split(maxsplit=1) for line in lines if line and not line.startswith(("#", " ")))


def _tests(one: Mutation, text: str, by_place: dict[str, list[str]]) -> set[str]:
    """The tests that came by a statement; by those that use what it defines, where it only does that."""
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
    """A line, so that it keeps its name when others before its function change."""
    return ":".join(map(str, (path, *enclosing(known, line))))


# --- in a process of its own ---------------------------------------------------------------------------------------


def _forked(work: Callable[[Callable[[Any], None]], None], limit: Callable[[int], float]) -> Iterator[Any]:
    """What `work` notes in a child; it is killed when nothing new comes for as long as `limit` says for the last number."""
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        status = 1
        try:
            os.close(reader)
            os.setsid()
            gc.disable()
            work(lambda said: _note(writer, said))
            status = 0
        except BaseException as error:
            with suppress(OSError):
                _note(writer, ["", f"{type(error).__name__}: {error}"])
        finally:
            os._exit(status)
    os.close(writer)
    seconds, rest = 60.0, b""
    try:
        while select.select([reader], [], [], seconds)[0] and (data := os.read(reader, 1 << 20)):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                said = json.loads(line)
                if isinstance(said, int):
                    seconds = limit(said)
                yield said
    finally:
        os.close(reader)
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)


def _note(writer: int, said: Any) -> None:
    data = json.dumps(said).encode() + b"\n"
    while data:
        data = data[os.write(writer, data) :]


def _note_scripts() -> set[str]:
    """Which scripts are run from now on."""
    from outbox.transport.redis.relayed import RelayedTransport

    noted: set[str] = set()
    texts = {module: Path(module).read_text() for module in MODULES if module.endswith(".lua")}
    run = RelayedTransport._script

    def script(self: Any, script: Any, *arguments: Any, **options: Any) -> Any:
        noted.update(module for module, text in texts.items() if text in script.text)
        return run(self, script, *arguments, **options)

    RelayedTransport._script = script  # type: ignore[method-assign]
    return noted


def _apply(one: Mutation, old: str) -> None:
    """Change what is loaded, as the file has been."""
    new = one.applied(old)
    if one.path.endswith(".lua"):
        from outbox.transport.redis.relayed import Script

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
        if one.function.endswith(".__init__"):  # what tests have made already: a Ledger, with its statements
            kind = getattr(module, one.function.partition(".")[0])
            names = inspect.signature(kind).parameters
            for made in [each for each in gc.get_objects() if type(each) is kind]:
                if all(hasattr(made, name) for name in names):
                    made.__init__(**{name: getattr(made, name) for name in names})
    else:
        fresh = types.ModuleType(module.__name__)
        sys.modules[module.__name__] = fresh  # as dataclasses want it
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
    """Give what is no function its new value, in classes and wherever else it has been imported, too."""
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


# --- what came of it ----------------------------------------------------------------------------------------------


def report(build: Path) -> tuple[int, dict[str, Any]]:
    """Print the score of each module; returns how many faults nobody noticed, and the figures."""
    results = _known(build, "results")
    justified, total, weights = equivalent(), Counter[str](), dict[str, tuple[int, float, float]]()
    print(f"\n{'':34} faults  tried  killed  justified  survived  open  score, at least")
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
            f"{module:34}{len(every):7}{len(tried):7}{outcomes['killed']:8}{outcomes['justified']:11}"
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
        f"Each module by its size: {score}, {seconds:.1f} s a fault. Open are those of which not all tests "
        f"were asked: --again asks more.\nNothing was changed {len(controls)} times, and then "
        f"{len(controls) - controls.count('survived')} failed. {total['not tried']} could not be tried."
    )
    if unknown := justified.keys() - {one.name for module in MODULES for one in faults(module)}:
        print(f"{EQUIVALENT.name} names what is not there any more: {' '.join(sorted(unknown))}")
    figures = {
        "mutants": total["killed"] + total["justified"] + total["survived"] + total["open"],
        "killed": total["killed"], "justified": total["justified"], "not noticed so far": total["survived"] + total["open"],
        "score": f"at least {score} ({', '.join(f'{Path(module).name} {part:.0%}' for module, (_, part, _) in weights.items())})",
    }  # fmt: skip
    return total["survived"] + total["open"], figures


# --- the program ---------------------------------------------------------------------------------------------------


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make mutants ARGS=…", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only",
        action="append",
        default=[],
        metavar="MODULE",
        help="relay, publish, outbox/store/__init__.py …; may be repeated",
    )
    parser.add_argument("--sample", type=int, metavar="N", help="so many of each module, at random; default: all")
    parser.add_argument("--seed", type=int, default=1, metavar="S", help="another order, and so another sample")
    parser.add_argument("--minutes", type=float, help="stop after that; the same command goes on")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="of tests for each fault, at most (%(default)s)")
    parser.add_argument("--again", action="store_true", help="try those again that no test noticed")
    parser.add_argument(
        "--repeat", action="append", default=[], metavar="NAME", help="this fault, and what the test says"
    )
    parser.add_argument(
        "--fresh", action="store_true", help="look anew which statements the tests come by: after larger changes"
    )
    parser.add_argument("--record", action="store_true", help="put the score into the documentation")
    parser.add_argument("--tests", nargs="+", default=TESTS, metavar="PATH", help="ask only these (%(default)s)")
    parser.add_argument("--processes", type=int, default=os.cpu_count(), metavar="N", help="default: %(default)s")
    parser.add_argument("--build", default="", help=argparse.SUPPRESS)
    parser.add_argument("--part", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--look", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.build:
        return _inside(arguments)
    root, build = HERE.parents[1], HERE.parents[1] / "build/mutants"
    if arguments.fresh:
        for path in build.glob("tests-*.json"):
            path.unlink()
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}
    ignored = shutil.ignore_patterns(".git", ".venv", "build", ".mypy_cache", ".ruff_cache")
    command = [sys.executable, "-m", "tests.proof.mutants", *sys.argv[1:], f"--build={build}"]
    for step in (["--look"], []):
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
        except KeyboardInterrupt:  # they get it, too
            print("stopped; the same command goes on")
            break
        if any(ends):
            return 2
    unnoticed, figures = report(build)
    if arguments.record and figures:
        evidence.record("mutants", figures)
    return int(unnoticed > 0)


def _inside(arguments: argparse.Namespace) -> int:
    """In the copy: what pytest prints goes to a file."""
    os.nice(19)
    out = os.fdopen(os.dup(1), "w")
    log = os.open(Path(arguments.build) / f"pytest-{arguments.part}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(log, 1)
    os.dup2(log, 2)
    runner = Runner(arguments, out)
    status = pytest.main([*arguments.tests, "-q", "-k", NOT_ASKED], plugins=[runner])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        runner.say(f"pytest ended with {status!r}: see {arguments.build}/pytest-{arguments.part}.log")
        return 2
    return int(runner.failed)


def _read(path: Path) -> dict[str, Any]:
    return json.loads(path.read_text()) if path.exists() else {}


def _known(build: Path, what: str) -> dict[str, Any]:
    """What all processes have noted, now and before: of each name the last."""
    notes = [note for path in build.glob(f"{what}-*.json") for note in _read(path).items()]
    return dict(sorted(notes, key=lambda note: float(note[1]["at"])))


def _write(path: Path, what: dict[str, Any]) -> None:
    new = path.with_suffix(".new")
    new.write_text(json.dumps(what, indent=0))
    new.replace(path)


if __name__ == "__main__":
    sys.exit(main())
