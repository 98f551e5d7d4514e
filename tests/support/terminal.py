"""Run a page's commands as a reader would in a terminal."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path

from tests.support.forked_programs import forking
from tests.support.paths import ROOT
from tests.support.waiting import eventually

#: Only detects hangs. `outbox dev` starts in 6 s on an idle machine, and can need ten times as long on a busy one.
_STARTUP_SECONDS = 300


def environment() -> dict[str, str]:
    """Return an environment that has this checkout's commands and no server URLs."""
    inherited = {name: os.environ[name] for name in ("HOME", "TMPDIR") if name in os.environ}
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    return inherited | {"PATH": path, "PYTHONPATH": str(ROOT), "LC_ALL": "C.UTF-8"}


def _variables(forked: bool) -> AbstractContextManager[dict[str, str]]:
    return forking(environment()) if forked else nullcontext(environment())


def run(script: str, folder: Path, *, forked: bool = False) -> str:
    """Run a script that must succeed, and return its standard output and error.

    Args:
        forked: Start its Python programs from the fork server, which is much cheaper.
    """
    with _variables(forked) as variables:
        done = subprocess.run(
            ["bash", "-ec", script], cwd=folder, env=variables,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
    assert done.returncode == 0, f"{script}\n{done.stdout}"
    return done.stdout


@contextmanager
def terminal(script: str, folder: Path, log: Path, *, forked: bool = False) -> Iterator[subprocess.Popen[bytes]]:
    """Run a script in the background, and stop its processes afterwards. See `run` for `forked`."""
    with _variables(forked) as variables:
        with log.open("w") as output:
            shell = subprocess.Popen(
                ["bash", "-ec", script], cwd=folder, env=variables, stdout=output, stderr=output, start_new_session=True
            )
        try:
            yield shell
        finally:
            with suppress(ProcessLookupError):  # they have all exited
                os.killpg(shell.pid, signal.SIGTERM)
            shell.wait()


def wait_for_startup(process: subprocess.Popen[bytes], log: Path, text: str, count: int = 1) -> None:
    """Wait until the log contains the text `count` times. Show the log if the process exits or hangs."""

    def has_started() -> bool:
        return log.read_text().count(text) == count

    with suppress(AssertionError):
        eventually(lambda: has_started() or process.poll() is not None, _STARTUP_SECONDS)
    assert has_started(), f"waiting for {text!r}; exit code {process.poll()}; output:\n{log.read_text()}"
