"""Run a page's commands as a reader would in a terminal."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.paths import ROOT


def environment() -> dict[str, str]:
    """Return an environment that has this checkout's commands and no server URLs."""
    inherited = {name: os.environ[name] for name in ("HOME", "TMPDIR") if name in os.environ}
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    return inherited | {"PATH": path, "PYTHONPATH": str(ROOT), "LC_ALL": "C.UTF-8"}


def run(script: str, folder: Path) -> str:
    """Run a script that must succeed, and return its standard output and error."""
    done = subprocess.run(
        ["bash", "-ec", script], cwd=folder, env=environment(),
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    assert done.returncode == 0, f"{script}\n{done.stdout}"
    return done.stdout


@contextmanager
def terminal(script: str, folder: Path, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a script in the background, and stop its processes afterwards."""
    with log.open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-ec", script], cwd=folder, env=environment(), stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield shell
    finally:
        os.killpg(shell.pid, signal.SIGTERM)
        shell.wait()
