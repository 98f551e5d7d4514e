"""Run a subset of the tests and a short soak on each supported version: ``make matrix``.

Five cells cover these aspects together, so that each value occurs at least once:

* PostgreSQL 14 to 18;
* Redis 7, Redis 8 and Valkey 9;
* Python 3.11 to 3.14;
* the oldest packages that pyproject.toml allows, and SQLAlchemy 2.0 and 2.1;
* RESP2 and RESP3, each with and without hiredis, because redis-py has a parser for each of the four.

The first has all the oldest versions, which tend to be deployed together. Further cells run each Redis server with
Sentinel and as a cluster. The last cells check that commands reject unsupported versions with an explanation.

Missing servers and interpreters are installed from conda-forge with micromamba. Without it, those cells are reported as
skipped. Results are cached in build/matrix. Until the product changes, another run repeats only the tests that failed.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import tomllib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from outbox.embedded import PostgresServer, ValkeyServer, postgres_servers, redis_servers
from tests.proof.evidence import code_digest, record
from tests.support.paths import ROOT

WORK = ROOT / "build/matrix"
#: Test paths by Redis topology.
TESTS = {
    "single": ["tests/outbox/store", "tests/consumer/processing/outcomes/test_outcomes.py"],
    "sentinel": ["tests/outbox/transport/redis/test_sentinel.py"],
    "cluster": [
        "tests/outbox/transport/redis/test_cluster.py",
        "tests/outbox/transport/redis/test_cluster_nodes.py",
        "tests/outbox/transport/contract",
    ],
}
#: The rest of the product's SQL and Lua, slow tests included. They run with the oldest versions; CI covers the newest.
FEATURE_TESTS = (
    "--numprocesses=4",
    "--dist=loadgroup",
    "tests/consumer/cli",
    "tests/consumer/ledger",
    "tests/consumer/operations",
    "tests/consumer/processing",
    "tests/consumer/test_idempotency.py",
    "tests/consumer/worker",
    "tests/migrations",
    "tests/outbox/diagnostics",
    "tests/outbox/doctor",
    "tests/outbox/operations",
    "tests/outbox/postgres",
    "tests/outbox/relay",
    "tests/outbox/transport/redis/test_acl.py",
    "tests/outbox/writer",
    # The oldest packages lack type annotations.
    "--deselect=tests/outbox/writer/test_drivers.py::test_mypy_strict_accepts_every_connection",
)
#: The code that reads private attributes of the standard library.
PYTHON_TESTS = ("tests/consumer/processing/containment/test_child_processes.py",)
#: A soak test that injects each selected fault once.
SOAK = """
import sys
from tests.faults.soak.run import Soak

COMMON = (
    "relays killed", "consumers killed", "flushes", "PostgreSQL killed", "backends terminated",
    "PostgreSQL unresponsive",
)
OWN = ("Redis killed", "Redis killed and empty", "Redis unresponsive", "failovers to a lagging replica")

class Short(Soak):
    separate_database = False

    def faults(self):
        own = self.servers.own_faults()
        some = {name: fault for name, fault in own.items() if kind != "single" or name in OWN}
        return {name: fault for name, fault in super().faults().items() if name in COMMON} | some

kind, server, postgres = sys.argv[1:]
with Short(1, kind, server=server, postgres=postgres) as soak:
    print(soak.run(1, max_pause_seconds=0.1))
"""
#: Cells mostly wait, so they can overlap.
CONCURRENCY = 2
#: Exit code for an unsupported server.
REFUSED = 1


class MissingDependency(Exception):
    """A cell's dependency is missing and cannot be installed."""


@dataclass(frozen=True)
class Cell:
    """One configuration of the matrix.

    Attributes:
        postgres: The major version.
        redis: A key of `redis_servers()`.
        kind: The Redis topology: ``single``, ``sentinel`` or ``cluster``.
        python: The version. Default: the current interpreter.
        packages: pip requirements that override the environment's packages.
        url: A suffix for the Redis URL.
        more_tests: Test paths in addition to those of the topology.
        refused: The version is unsupported, and every command must reject it.
    """

    name: str
    postgres: int = 18
    redis: str = "valkey9"
    kind: str = "single"
    python: str = ""
    packages: tuple[str, ...] = ()
    hiredis: bool = True
    url: str = ""
    more_tests: tuple[str, ...] = ()
    refused: bool = False


def lowest() -> tuple[str, ...]:
    """The oldest packages that pyproject.toml allows."""
    wanted = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    found = [re.match(r"([\w-]+)(?:\[\w+\])?>=([\d.]+)", each) for each in wanted if "python_version" not in each]
    packages = {each[1]: each[2] for each in found if each}
    packages["psycopg-binary"] = packages["psycopg"]
    return tuple(f"{name}=={version}" for name, version in packages.items())


def cells() -> list[Cell]:
    """Return all cells, most relevant first."""
    return [
        Cell(
            "PostgreSQL 14, Redis 7, Python 3.11, oldest packages",
            postgres=14,
            redis="redis7",
            python="3.11",
            packages=lowest(),
            more_tests=FEATURE_TESTS,
        ),
        Cell(
            "PostgreSQL 15, Redis 8, Python 3.12, SQLAlchemy 2.0, RESP2",
            postgres=15,
            redis="redis8",
            python="3.12",
            packages=("sqlalchemy<2.1",),
            url="?protocol=2",
            more_tests=PYTHON_TESTS,
        ),
        Cell(
            "PostgreSQL 16, Redis 7, Python 3.13, RESP3, no hiredis",
            postgres=16,
            redis="redis7",
            python="3.13",
            hiredis=False,
            url="?protocol=3",
            more_tests=PYTHON_TESTS,
        ),
        Cell(
            "PostgreSQL 17, Valkey 9, Python 3.14, RESP2, no hiredis",
            postgres=17,
            python="3.14",
            hiredis=False,
            url="?protocol=2",
            more_tests=PYTHON_TESTS,
        ),
        Cell("PostgreSQL 18, Valkey 9, SQLAlchemy 2.1, RESP3", packages=("sqlalchemy>=2.1,<2.2",), url="?protocol=3"),
        *(
            Cell(f"{name}, {topology}", redis=redis, kind=topology.lower())
            for redis, name in (("redis7", "Redis 7"), ("redis8", "Redis 8"), ("valkey9", "Valkey 9"))
            for topology in ("Sentinel", "cluster")
        ),
        Cell("PostgreSQL 13", postgres=13, refused=True),
        Cell("Redis 6", redis="redis6", refused=True),
    ]


# --- dependencies ---


def run(command: Sequence[str | Path], log: Path, **environment: str) -> int:
    """Run a command, appending its output to the log."""
    with log.open("ab") as file:
        return subprocess.run(command, cwd=ROOT, env=os.environ | environment, stdout=file, stderr=file).returncode


_FETCHING = threading.Lock()


def fetched(folder: Path, *command: str | Path) -> Path:
    """Return a directory, running the command to populate it on first use."""
    done = folder / ".done"
    with _FETCHING:
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            if run(command, log := WORK / "fetch.log"):
                raise MissingDependency(f"cannot be fetched, see {log.relative_to(ROOT)}")
            done.touch()
    return folder


def pip(python: Path, folder: Path, *packages: str) -> Path:
    """Install packages into a separate directory, without their dependencies."""
    options = ("--quiet", "--disable-pip-version-check", "--no-deps", "--target", folder)
    return fetched(folder, python, "-m", "pip", "install", *options, *packages)


def conda(name: str, package: str) -> Path:
    """Install a conda-forge package where the server's account can run it, and return its bin directory."""
    if not (micromamba := shutil.which("micromamba")):
        raise MissingDependency("not installed, and micromamba is unavailable")
    folder = Path("/var/cache" if os.geteuid() == 0 else Path.home() / ".cache") / "outbox-matrix" / name
    options = ("--yes", "--quiet", "--override-channels", "--channel", "conda-forge")
    return fetched(folder, micromamba, "create", *options, "--prefix", folder / "conda", package) / "conda/bin"


def postgres(version: int) -> Path:
    """A directory of binaries."""
    return postgres_servers().get(f"postgres{version}") or conda(f"postgres{version}", f"postgresql={version}")


def redis(name: str) -> Path:
    """The server's binary."""
    program = f"{name[:-1]}-server"
    return redis_servers().get(name) or conda(name, f"{program}={name[-1]}") / program


def python(version: str) -> Path:
    """Return an interpreter with the test dependencies installed."""
    if version in ("", f"{sys.version_info.major}.{sys.version_info.minor}"):
        return Path(sys.executable)
    pyenv = Path(os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")) / "versions"
    candidates = [*sorted(pyenv.glob(f"{version}.*/bin/python")), shutil.which(f"python{version}")]
    base = next((each for each in candidates if each and not run([each, "-c", ""], WORK / "fetch.log")), None)
    base = base or conda(f"python{version}", f"python={version}") / "python"
    made = fetched(WORK / f"python{version}", base, "-m", "venv", WORK / f"python{version}") / "bin/python"
    wanted = [
        f"{ROOT}[testing,metrics,tracing]",
        "pytest-timeout",
        "pytest-xdist",
        "hypothesis",
        "greenlet",
        "uvloop",
        "falkordb-bin; python_version < '3.14'",
    ]
    options = ("--quiet", "--disable-pip-version-check")
    fetched(WORK / f"python{version}/packages", made, "-m", "pip", "install", *options, "--editable", *wanted)
    return made


def packages(interpreter: Path, cell: Cell) -> str:
    """Return a PYTHONPATH with the cell's package overrides."""
    found = []
    if cell.packages:
        name = hashlib.sha256(f"{cell.packages} {cell.python}".encode()).hexdigest()[:12]
        found.append(pip(interpreter, WORK / f"packages-{name}", *cell.packages))
    if not cell.hiredis:
        found.append(WORK / "no-hiredis")
        found[-1].mkdir(exist_ok=True)
        (found[-1] / "hiredis.py").write_text('raise ImportError("not in this cell")\n')
    return os.pathsep.join(map(str, found))


# --- running a cell ---


def failed_tests(log: Path, earlier: dict[str, int] | None) -> list[str]:
    """Return the test functions that failed in a cell's earlier run, or nothing if they were not its only failures."""
    if earlier is None or not log.exists():
        return []
    found = re.findall(r"^FAILED (tests/[^\s\[@]+)", log.read_text(errors="replace"), re.MULTILINE)
    if len(found) != earlier["failed"]:
        return []
    return sorted(set(found))


def run_cell(cell: Cell, earlier: dict[str, int] | None = None) -> dict[str, int]:
    """Run a cell and return its passed and failed counts. The soak counts as one test.

    Args:
        earlier: The counts of a run that failed on the same source.

    Raises:
        MissingDependency: The cell cannot run on this machine.
    """
    log = WORK / f"{cell.name}.log"
    repeated = failed_tests(log, earlier)
    log.unlink(missing_ok=True)
    binaries, program, interpreter = postgres(cell.postgres), redis(cell.redis), python(cell.python)
    path = packages(interpreter, cell)
    with ExitStack() as stack:
        database = stack.enter_context(PostgresServer(binaries=binaries, settings={"fsync": "off"}))
        environment = {"DATABASE_URL": database.url, "PYTHONPATH": path}
        environment |= {"MATRIX_POSTGRES": str(binaries), "MATRIX_REDIS": str(program)}
        environment["REDIS_URL"] = stack.enter_context(ValkeyServer(program=program)).url + cell.url
        if cell.refused:
            return refusals(cell, log, environment)
        selection = {
            "single": ["-m", "not extended"],
            "sentinel": ["-m", "", "-k", cell.redis],
            "cluster": ["-m", "", "-k", f"{cell.redis} and cluster"],
        }
        tests = repeated or [*TESTS[cell.kind], *cell.more_tests]
        options = ["-q", "--tb=short", "--durations=10", *selection[cell.kind]]
        code = run([interpreter, "-m", "pytest", *options, *tests], log, **environment)
    summary = re.findall(r"^.* in [\d.]+s.*$", log.read_text(errors="replace"), re.MULTILINE)
    output = {
        what: int(number) for number, what in re.findall(r"(\d+) (passed|failed|error)", summary[-1] if summary else "")
    }
    failed = output.get("failed", 0) + output.get("error", 0)
    counts = {"passed": output.get("passed", 0), "failed": failed or int(code != 0)}
    if earlier and repeated:
        counts["passed"] = earlier["passed"] + earlier["failed"] - counts["failed"]
        return counts
    broken = run([interpreter, "-c", SOAK, cell.kind, cell.redis, str(binaries)], log, PYTHONPATH=path)
    counts["failed" if broken else "passed"] += 1
    return counts


def refusals(cell: Cell, log: Path, environment: dict[str, str]) -> dict[str, int]:
    """Check that each command exits with an error that names the unsupported version."""
    commands = [["outbox", "relay"], ["consumer", "run", "tests.support.relay_harness:ledger"]]
    migrations = [["outbox", "migrate"], ["consumer", "migrate"]]
    if cell.postgres == 13:
        commands += migrations
    else:
        for command in migrations:
            run([sys.executable, "-m", *command], log, **environment)
    counts = {"passed": 0, "failed": 0}
    for command in commands:
        try:
            ended = subprocess.run(
                [sys.executable, "-m", *command],
                cwd=ROOT,
                env=os.environ | environment,
                capture_output=True,
                text=True,
                timeout=20,
            )
            words, code = ended.stdout + ended.stderr, ended.returncode
        except subprocess.TimeoutExpired:
            words, code = "timed out", 0
        success = code == REFUSED and cell.name in words and "Traceback" not in words
        counts["passed" if success else "failed"] += 1
        with log.open("a") as file:
            file.write(f"{' '.join(command)}: {code}\n{words}\n")
    return counts


# --- command line ---


def cached_results(file: Path, again: bool) -> dict[str, dict[str, int]]:
    """Return the cached results that are still valid."""
    kept = json.loads(file.read_text()) if file.exists() and not again else {}
    return kept["cells"] if kept.get("state") == code_digest() else {}


def rows(results: dict[str, dict[str, int]]) -> Iterator[dict[str, str | int]]:
    """Yield the rows of the documentation's table."""
    for cell in cells():
        if found := results.get(cell.name):
            success = "rejected as unsupported" if cell.refused else "works"
            outcome = success if not found["failed"] else "FAILS"
            yield {
                "configuration": cell.name,
                "result": outcome,
                "checks passed": found["passed"],
                "failed": found["failed"],
            }


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="make matrix", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "words", nargs="*", help="run only cells whose names contain one of these: 'PostgreSQL 14' hiredis"
    )
    parser.add_argument("--again", action="store_true", help="also rerun cells that have passed")
    parser.add_argument("--list", action="store_true", help="list the cells and exit")
    parser.add_argument("--record", action="store_true", help="save the results in evidence.json")
    args = parser.parse_args()
    chosen = [cell for cell in cells() if not args.words or any(word in cell.name for word in args.words)]
    if args.list:
        print(*(cell.name for cell in chosen), sep="\n")
        return 0
    WORK.mkdir(parents=True, exist_ok=True)
    file = WORK / "results.json"
    results, now = cached_results(file, args.again), code_digest()
    failures, absent = [], []

    def one(cell: Cell) -> tuple[Cell, dict[str, int] | str]:
        """Return the cell with its counts, or with the reason for skipping it."""
        if (found := results.get(cell.name)) and not found["failed"]:
            return cell, found
        began = time.monotonic()
        try:
            counts = {} if stopped.is_set() else run_cell(cell, found)
            return cell, counts | {"seconds": round(time.monotonic() - began)}
        except MissingDependency as error:
            return cell, str(error)

    stopped = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: stopped.set())  # the children also receive the signal
    print(f"{'':60}passed  failed  seconds", flush=True)
    chosen.sort(key=lambda cell: -len(cell.more_tests))  # the longest cell first, so that the others overlap it
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        for done in as_completed([pool.submit(one, cell) for cell in chosen]):
            cell, found = done.result()
            if stopped.is_set():
                continue
            if isinstance(found, str):
                print(f"{cell.name:60}skipped: {found}", flush=True)
                absent.append(cell.name)
                continue
            print(f"{cell.name:60}{found['passed']:6}  {found['failed']:6}  {found['seconds']:7}", flush=True)
            results[cell.name] = found
            file.write_text(json.dumps({"state": now, "cells": results}, indent=1))
            if found["failed"]:
                failures.append(cell.name)
                log = (WORK / f"{cell.name}.log").relative_to(ROOT)
                print(f"  see {log}; to reproduce: make matrix ARGS=\"'{cell.name}'\"", flush=True)
    if stopped.is_set():
        print("interrupted; run the same command to resume")
        return 130
    if args.record:
        table = list(rows(results))
        counts = {"cells": len(table), "checks": sum(int(row["checks passed"]) for row in table)}
        record("matrix", counts | {"failures": sum(int(row["failed"]) for row in table), "rows": table})
        print("results saved; run `make reference` to update the documentation")
    print(f"{len(chosen) - len(failures) - len(absent)} cells passed, {len(failures)} failed, {len(absent)} skipped")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
