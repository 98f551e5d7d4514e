"""Other libraries, each in an environment of its own: how it is made, and how their programs are run in it."""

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
from pathlib import Path

from benchmarks.processes import family, stat

ROOT = Path(__file__).parents[2]


class Unavailable(Exception):
    """A library cannot be installed, or does not do what it is asked for."""


@dataclass(frozen=True, eq=False)
class Library:
    """A module of `benchmarks.peers`, what is installed for it (nothing for ours), and the lowest Python that takes."""

    module: str
    packages: tuple[str, ...] = ()
    python: tuple[int, int] = (3, 11)

    def environment(self, postgres: str, valkey: str, **more: str) -> dict[str, str]:
        """For its programs, which come first in PATH. At first use the library is installed.

        Raises:
            Unavailable: that cannot be done.
        """
        return os.environ | more | {
            "DATABASE_URL": postgres, "REDIS_URL": valkey, "PYTHONPATH": str(ROOT),
            "PATH": f"{self._programs()}:{os.environ['PATH']}",
        }  # fmt: skip

    def call(self, environment: Mapping[str, str], *words: str) -> str:
        """``python -m benchmarks.peers.MODULE WORDS``, until it ends; gives what it says.

        Raises:
            Unavailable: it failed; with its last line.
        """
        command = ["python3", "-m", f"benchmarks.peers.{self.module}", *words]
        done = subprocess.run(command, env=environment, cwd=ROOT, capture_output=True, text=True)
        if done.returncode:
            raise Unavailable(f"fails at {' '.join(words)}: {_last_line(done.stderr)}")
        return done.stdout

    def _programs(self) -> Path:
        """Where its programs are: an environment that is kept in the cache folder."""
        if not self.packages:
            return Path(sys.executable).parent
        python = _python(self.python)
        key = hashlib.sha256(repr((python, sys.version, self.packages)).encode()).hexdigest()[:12]
        cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
        folder = cache / "outbox-benchmarks" / f"{self.module.removeprefix('with_')}-{key}"
        if not (folder / "installed").exists():
            print(f"installing {', '.join(self.packages)} in {folder} ...", file=sys.stderr, flush=True)
            for command in (["-m", "venv", "--clear", folder], ["-m", "pip", "install", "--quiet", *self.packages]):
                program = python if "venv" in command else folder / "bin" / "python"
                done = subprocess.run([program, *command], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
                if done.returncode:
                    raise Unavailable(f"cannot be installed: {_last_line(done.stderr)}")
            (folder / "installed").touch()
        return folder / "bin"


@contextmanager
def running(command: str, environment: Mapping[str, str]) -> Iterator[int]:
    """A program, until the end; gives its process. What it says is shown when the body fails."""
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(
            shlex.split(command), env=environment, cwd=ROOT, stdout=log, stderr=log, start_new_session=True
        )
        try:
            yield process.pid
        except BaseException:
            log.seek(0)
            sys.stderr.write(log.read().decode(errors="replace")[-3000:])
            raise
        finally:
            members = [*family(process.pid)]
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(20)
            # What is left, unless the number is another process's by now.
            for pid in members:
                with suppress(ProcessLookupError):
                    if stat(pid)[3:4] == [str(process.pid)]:
                        os.kill(pid, signal.SIGKILL)
            process.wait()


def _python(lowest: tuple[int, int]) -> str:
    """Ours, or the first newer one on PATH or of pyenv, when the library asks for that."""
    if sys.version_info >= lowest:
        return os.path.realpath(sys.executable)  # part of the cache key, which all checkouts share
    for minor in range(lowest[1], lowest[1] + 5):
        name = f"python3.{minor}"
        others = sorted(Path("~/.pyenv/versions").expanduser().glob(f"3.{minor}.*/bin/{name}"))
        for found in filter(None, (shutil.which(name), *map(str, others))):
            if not subprocess.run([found, "-c", "import venv"], capture_output=True).returncode:
                return found
    raise Unavailable(f"needs Python {lowest[0]}.{lowest[1]}, which is not here")


def _last_line(text: str) -> str:
    return (text.strip().splitlines() or ["no word why"])[-1][:120]
