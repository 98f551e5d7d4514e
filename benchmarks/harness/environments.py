"""Create a virtual environment for each library and run commands in it."""

from __future__ import annotations

import hashlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from benchmarks.harness.processes import process_tree, stat

ROOT = Path(__file__).parents[2]
_DRIVER_EXTRAS = {
    "psycopg": "[binary,pool]",
    "redis": "[hiredis]",
    "SQLAlchemy": "[asyncio]",
    "asyncpg": "",
    "uvloop": "",
}
#: The other libraries get the driver versions of the current environment, which this project's rows use.
DRIVERS = tuple(f"{name}{extras}=={version(name)}" for name, extras in _DRIVER_EXTRAS.items())


class Unavailable(Exception):
    """A library cannot be installed, or one of its commands failed."""


@dataclass(frozen=True, eq=False)
class Library:
    """An adapter's module name, its requirements (none for this project) and minimum Python version."""

    module: str
    packages: tuple[str, ...] = ()
    python: tuple[int, int] = (3, 11)
    #: The checkout that provides the adapter and this project's code.
    root: Path = ROOT

    def environment(self, postgres: str, valkey: str, **variables: str) -> dict[str, str]:
        """Return the environment variables for the library's commands, installing it on first use.

        Raises:
            Unavailable: The installation failed.
        """
        return (
            os.environ
            | variables
            | {
                "DATABASE_URL": postgres,
                "REDIS_URL": valkey,
                "PYTHONPATH": str(self.root),
                "PATH": f"{self._bin_directory()}:{os.environ['PATH']}",
            }
        )

    def call(self, environment: Mapping[str, str], *arguments: str) -> str:
        """Run the adapter with `arguments` and return its standard output.

        Raises:
            Unavailable: The command failed. The message includes the last line of its error output.
        """
        command = ["python3", "-m", self.module, *arguments]
        result = subprocess.run(command, env=environment, cwd=self.root, capture_output=True, text=True)
        if result.returncode:
            raise Unavailable(f"{' '.join(arguments)} failed: {_last_line(result.stderr)}")
        return result.stdout

    def _bin_directory(self) -> Path:
        """Return the bin directory of the library's cached virtual environment, creating it if necessary."""
        if not self.packages:
            return Path(sys.executable).parent
        python = _python(self.python)
        key = hashlib.sha256(repr((python, sys.version, self.packages)).encode()).hexdigest()[:12]
        cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
        folder = cache / "outbox-benchmarks" / f"{self.module.partition('.with_')[2]}-{key}"
        if not (folder / "installed").exists():
            print(f"installing {', '.join(self.packages)} in {folder} ...", file=sys.stderr, flush=True)
            for command in (["-m", "venv", "--clear", folder], ["-m", "pip", "install", "--quiet", *self.packages]):
                program = python if "venv" in command else folder / "bin" / "python"
                result = subprocess.run(
                    [program, *command], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
                )
                if result.returncode:
                    raise Unavailable(f"cannot be installed: {_last_line(result.stderr)}")
            (folder / "installed").touch()
        return folder / "bin"


@contextmanager
def running(command: str, environment: Mapping[str, str], directory: Path = ROOT) -> Iterator[int]:
    """Run a command during the block and yield its process ID. Print its output if the block raises."""
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(
            shlex.split(command), env=environment, cwd=directory, stdout=log, stderr=log, start_new_session=True
        )
        try:
            yield process.pid
        except BaseException:
            log.seek(0)
            sys.stderr.write(log.read().decode(errors="replace")[-3000:])
            raise
        finally:
            members = [*process_tree(process.pid)]
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(20)
            # Kill remaining descendants. The session check guards against process ID reuse.
            for pid in members:
                with suppress(ProcessLookupError):
                    if stat(pid)[3:4] == [str(process.pid)]:
                        os.kill(pid, signal.SIGKILL)
            process.wait()


@contextmanager
def suspended(process: int) -> Iterator[None]:
    """Stop a command of `running`, with its children, during the block."""
    os.killpg(process, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(process, signal.SIGCONT)


def _python(minimum: tuple[int, int]) -> str:
    """Return the current interpreter or, if it is too old, a newer one from PATH or pyenv."""
    if sys.version_info >= minimum:
        return os.path.realpath(sys.executable)  # part of the cache key, which all checkouts share
    for minor in range(minimum[1], minimum[1] + 5):
        name = f"python3.{minor}"
        others = sorted(Path("~/.pyenv/versions").expanduser().glob(f"3.{minor}.*/bin/{name}"))
        for found in filter(None, (shutil.which(name), *map(str, others))):
            if not subprocess.run([found, "-c", "import venv"], capture_output=True).returncode:
                return found
    raise Unavailable(f"requires Python {minimum[0]}.{minimum[1]}, which was not found")


def _last_line(text: str) -> str:
    return (text.strip().splitlines() or ["no error output"])[-1][:120]
