"""The versions that are supported, each with a part of the tests and a soak: ``make matrix``.

Every cell differs from the usual one (the newest PostgreSQL, the newest Valkey, the packages of this environment) in one thing:

* PostgreSQL 14 to 18;
* Redis 7 and 8 and Valkey 9: one server, watched by sentinels, a cluster;
* Python 3.11 to 3.14;
* the oldest packages that pyproject.toml allows, SQLAlchemy 2.0 and 2.1, the wire protocols RESP2 and RESP3, no hiredis.

A few pairs are cells, too, because old meets old in practice, and because two parts of redis-py that replace each other meet there:

* the oldest of everything;
* RESP3 without hiredis.

The last cells are of what is too old: each command has to refuse it with the reason.

What the machine does not have is fetched once with micromamba, from conda-forge: servers and Python. Where that is missing, too, a cell
that needs it is named and left out. Results are kept in build/matrix: what has passed is not run again
until the product changes.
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
from tests.proof.evidence import record
from tests.support.paths import ROOT

WORK = ROOT / "build/matrix"
#: The path of an event.
TESTS = [f"tests/integration/test_{name}.py" for name in ("store", "consumer")]
#: Kills and losses, each once, and then every invariant.
SOAK = """
import sys
from tests.faults.soak.run import Soak

COMMON = ("relays killed", "consumers killed", "flushes", "PostgreSQL killed", "backends terminated", "PostgreSQL deaf")
OWN = ("Redis killed", "Redis killed and empty", "Redis deaf", "failovers to a replica behind")

class Short(Soak):
    def faults(self):
        own = self.servers.own_faults()
        some = {name: fault for name, fault in own.items() if kind != "single" or name in OWN}
        return {name: fault for name, fault in super().faults().items() if name in COMMON} | some

kind, server, postgres = sys.argv[1:]
with Short(1, kind, server=server, postgres=postgres) as soak:
    print(soak.run(1, most_pause_seconds=0.1))
"""
#: Most of a cell is waiting.
AT_ONCE = 2
#: Exit code of our commands for what they cannot work with.
REFUSED = 1


class NotHere(Exception):
    """What a cell needs is not on this machine, and cannot be fetched."""


@dataclass(frozen=True)
class Cell:
    """What is run, and with what.

    Attributes:
        postgres: major version.
        redis: a name of `redis_servers`.
        kind: of the soak: ``single``, ``sentinel``, ``cluster``.
        python: version; empty: the one that runs this.
        packages: put before the environment's own, as pip names them.
        url: what the address of Redis ends with.
        refused: whether it is too old, so that every command has to say so.
    """

    name: str
    postgres: int = 18
    redis: str = "valkey9"
    kind: str = "single"
    python: str = ""
    packages: tuple[str, ...] = ()
    hiredis: bool = True
    url: str = ""
    refused: bool = False


def lowest() -> tuple[str, ...]:
    """The oldest packages that pyproject.toml allows."""
    wanted = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    found = [re.match(r"([\w-]+)(?:\[\w+\])?>=([\d.]+)", each) for each in wanted if "python_version" not in each]
    packages = {each[1]: each[2] for each in found if each}
    packages["psycopg-binary"] = packages["psycopg"]
    return tuple(f"{name}=={version}" for name, version in packages.items())


def cells() -> list[Cell]:
    """All of them, those that are most often of interest first."""
    return [
        *(Cell(f"PostgreSQL {version}", postgres=version) for version in (14, 15, 16, 17, 18)),
        *(Cell(f"Python {version}", python=version) for version in ("3.11", "3.12", "3.13", "3.14")),
        Cell("oldest packages", packages=lowest()),
        Cell("SQLAlchemy 2.0", packages=("sqlalchemy<2.1",)),
        Cell("SQLAlchemy 2.1", packages=("sqlalchemy>=2.1,<2.2",)),
        Cell("RESP2", url="?protocol=2"),
        Cell("RESP3", url="?protocol=3"),
        Cell("no hiredis", hiredis=False),
        Cell("RESP3, no hiredis", hiredis=False, url="?protocol=3"),
        *(
            Cell(f"{name}{also}", redis=redis, kind=kind)
            for redis, name in (("redis7", "Redis 7"), ("redis8", "Redis 8"), ("valkey9", "Valkey 9"))
            for kind, also in (("single", ""), ("sentinel", ", sentinels"), ("cluster", ", cluster"))
        ),
        Cell("oldest of everything", 14, "redis7", python="3.11", packages=lowest()),
        Cell("PostgreSQL 13", postgres=13, refused=True),
        Cell("Redis 6", redis="redis6", refused=True),
    ]  # fmt: skip


# --- what a cell needs -------------------------------------------------------------------------------------------------------


def run(command: Sequence[str | Path], log: Path, **environment: str) -> int:
    """Run a program whose words go to the log."""
    with log.open("ab") as file:
        return subprocess.run(command, cwd=ROOT, env=os.environ | environment, stdout=file, stderr=file).returncode


_FETCHING = threading.Lock()


def fetched(folder: Path, *command: str | Path) -> Path:
    """The folder that a command fills; once."""
    done = folder / ".done"
    with _FETCHING:
        if not done.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir(parents=True)
            if run(command, log := WORK / "fetch.log"):
                raise NotHere(f"cannot be fetched, see {log.relative_to(ROOT)}")
            done.touch()
    return folder


def pip(python: Path, folder: Path, *packages: str) -> Path:
    """Packages in a folder of their own, without what they want."""
    options = ("--quiet", "--disable-pip-version-check", "--no-deps", "--target", folder)
    return fetched(folder, python, "-m", "pip", "install", *options, *packages)


def conda(name: str, package: str) -> Path:
    """The folder of programs of a package of conda-forge, where every user can run them."""
    if not (micromamba := shutil.which("micromamba")):
        raise NotHere("neither installed nor to be fetched: there is no micromamba")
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
    """An interpreter with our tests' packages."""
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
        "falkordb-bin; python_version < '3.14'",
    ]
    options = ("--quiet", "--disable-pip-version-check")
    fetched(WORK / f"python{version}/packages", made, "-m", "pip", "install", *options, "--editable", *wanted)
    return made


def packages(interpreter: Path, cell: Cell) -> str:
    """PYTHONPATH with what goes before the environment's own packages."""
    found = []
    if cell.packages:
        name = hashlib.sha256(f"{cell.packages} {cell.python}".encode()).hexdigest()[:12]
        found.append(pip(interpreter, WORK / f"packages-{name}", *cell.packages))
    if not cell.hiredis:
        found.append(WORK / "no-hiredis")
        found[-1].mkdir(exist_ok=True)
        (found[-1] / "hiredis.py").write_text('raise ImportError("not in this cell")\n')
    return os.pathsep.join(map(str, found))


# --- a cell ------------------------------------------------------------------------------------------------------------------


def tried(cell: Cell) -> dict[str, int]:
    """Run a cell; returns how many tests passed, and how many failed. The soak is one of them.

    Raises:
        NotHere: it cannot be run.
    """
    log = WORK / f"{cell.name}.log"
    log.unlink(missing_ok=True)
    binaries, program, interpreter = postgres(cell.postgres), redis(cell.redis), python(cell.python)
    path = packages(interpreter, cell)
    with ExitStack() as stack:
        database = stack.enter_context(PostgresServer(binaries=binaries, settings={"fsync": "off"}))
        environment = {"DATABASE_URL": database.url, "PYTHONPATH": path}
        environment["REDIS_URL"] = stack.enter_context(ValkeyServer(program=program)).url + cell.url
        if cell.refused:
            return refusals(cell, log, environment)
        tests = {
            "single": TESTS,
            "sentinel": ["tests/outbox/transport/test_sentinel.py", "-m", "", "-k", cell.redis],
            "cluster": [
                "tests/outbox/transport/test_cluster.py",
                "tests/contract",
                "-m",
                "",
                "-k",
                f"{cell.redis} and cluster",
            ],
        }[cell.kind]
        code = run([interpreter, "-m", "pytest", "-q", "--tb=short", *tests], log, **environment)
    summary = re.findall(r"^.* in [\d.]+s.*$", log.read_text(errors="replace"), re.MULTILINE)
    said = {
        what: int(number) for number, what in re.findall(r"(\d+) (passed|failed|error)", summary[-1] if summary else "")
    }
    failed = said.get("failed", 0) + said.get("error", 0)
    counts = {"passed": said.get("passed", 0), "failed": failed or int(code != 0)}
    broken = run([interpreter, "-c", SOAK, cell.kind, cell.redis, str(binaries)], log, PYTHONPATH=path)
    counts["failed" if broken else "passed"] += 1
    return counts


def refusals(cell: Cell, log: Path, environment: dict[str, str]) -> dict[str, int]:
    """See that each command ends at once, and says which version it met."""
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
                [sys.executable, "-m", *command], cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, timeout=20
            )  # fmt: skip
            words, code = ended.stdout + ended.stderr, ended.returncode
        except subprocess.TimeoutExpired:
            words, code = "goes on", 0
        well = code == REFUSED and f"leads to {cell.name}" in words
        counts["passed" if well else "failed"] += 1
        with log.open("a") as file:
            file.write(f"{' '.join(command)}: {code}\n{words}\n")
    return counts


# --- the program -------------------------------------------------------------------------------------------------------------


def state() -> str:
    """Stands for the product as it is now."""
    files = [path for folder in ("outbox", "consumer", "migrations") for path in sorted((ROOT / folder).rglob("*.*"))]
    texts = [path.read_bytes() for path in files if path.suffix in (".py", ".lua")]
    return hashlib.sha256(b"".join(texts)).hexdigest()


def remembered(file: Path, again: bool) -> dict[str, dict[str, int]]:
    """The results of the cells that need not be run."""
    kept = json.loads(file.read_text()) if file.exists() and not again else {}
    return kept["cells"] if kept.get("state") == state() else {}


def rows(results: dict[str, dict[str, int]]) -> Iterator[dict[str, str | int]]:
    """For the documentation."""
    for cell in cells():
        if found := results.get(cell.name):
            well = "is refused, with the reason" if cell.refused else "works"
            outcome = well if not found["failed"] else "FAILS"
            yield {
                "what differs": cell.name,
                "it": outcome,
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
    parser.add_argument("--again", action="store_true", help="also what has passed already")
    parser.add_argument("--list", action="store_true", help="name the cells, and run none")
    parser.add_argument("--record", action="store_true", help="put the results into the documentation")
    given = parser.parse_args()
    chosen = [cell for cell in cells() if not given.words or any(word in cell.name for word in given.words)]
    if given.list:
        print(*(cell.name for cell in chosen), sep="\n")
        return 0
    WORK.mkdir(parents=True, exist_ok=True)
    file = WORK / "results.json"
    results, now = remembered(file, given.again), state()
    failures, absent = [], []

    def one(cell: Cell) -> tuple[Cell, dict[str, int] | str]:
        """What came of it, or why nothing did."""
        if (found := results.get(cell.name)) and not found["failed"]:
            return cell, found
        began = time.monotonic()
        try:
            counts = {} if stopped.is_set() else tried(cell)
            return cell, counts | {"seconds": round(time.monotonic() - began)}
        except NotHere as error:
            return cell, str(error)

    stopped = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: stopped.set())  # the cells' processes hear it as well
    print(f"{'':28}passed  failed  seconds", flush=True)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        for done in as_completed([pool.submit(one, cell) for cell in chosen]):
            cell, found = done.result()
            if stopped.is_set():
                continue
            if isinstance(found, str):
                print(f"{cell.name:28}left out: {found}", flush=True)
                absent.append(cell.name)
                continue
            print(f"{cell.name:28}{found['passed']:6}  {found['failed']:6}  {found['seconds']:7}", flush=True)
            results[cell.name] = found
            file.write_text(json.dumps({"state": now, "cells": results}, indent=1))
            if found["failed"]:
                failures.append(cell.name)
                log = (WORK / f"{cell.name}.log").relative_to(ROOT)
                print(f"  see {log}; once more: make matrix ARGS=\"'{cell.name}'\"", flush=True)
    if stopped.is_set():
        print("stopped; the same command goes on here")
        return 130
    if given.record:
        table = list(rows(results))
        counts = {"cells": len(table), "checks": sum(int(row["checks passed"]) for row in table)}
        record("matrix", counts | {"failures": sum(int(row["failed"]) for row in table), "rows": table})
        print("written down; now: make reference")
    print(
        f"{len(chosen) - len(failures) - len(absent)} cells well, {len(failures)} with failures, {len(absent)} left out"
    )
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
