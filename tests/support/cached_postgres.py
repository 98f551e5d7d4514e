"""A PostgreSQL server that copies an initialized data directory, which is much faster than running initdb."""

from __future__ import annotations

import atexit
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

import psutil

from outbox.embedded import PostgresServer
from tests.support.children import children

_Setup = Callable[[str], object]
#: The data directories to copy, by initdb program and setup.
_templates: dict[tuple[Path, _Setup | None], Path] = {}


class CachedPostgres(PostgresServer):
    """Runs initdb once per process and version. Servers of one version share a system identifier.

    Args:
        setup: Prepares the data, for example by migrating. It too runs once per process and version, with the URL of
            another server that has default settings. Pass the same function object each time.
    """

    def __init__(self, *arguments: Any, setup: _Setup | None = None, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._setup = setup

    def _prepare(self, data: Path, log: IO[bytes]) -> None:
        key = self._initdb, self._setup
        if data.exists() or not self._temporary:
            super()._prepare(data, log)
        elif template := _templates.get(key):
            _copy(template, data)
        elif self._setup:
            with CachedPostgres(binaries=self._initdb.parent, settings={"fsync": "off"}) as original:
                self._setup(original.url)
                original.stop()
                _templates[key] = _keep(original.data_dir / "data")
            _copy(_templates[key], data)
        else:
            super()._prepare(data, log)
            _templates[key] = _keep(data)

    def close(self) -> None:
        """Also reap the processes of a killed server, which this process adopts once it has a fork server.

        Otherwise hundreds of zombies accumulate, and slow down every listing of processes.
        """
        super().close()
        for child in children():
            if child.name() == "postgres" and child.status() == psutil.STATUS_ZOMBIE:
                child.wait()


def _keep(data: Path) -> Path:
    """Return a copy of a data directory that lasts until this process exits."""
    folder = tempfile.mkdtemp(prefix="outbox-initdb-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return _copy(data, Path(folder, "data"))


def _copy(source: Path, target: Path) -> Path:
    subprocess.run(["cp", "-Rp", source, target], check=True)  # unlike shutil, cp preserves the owner
    return target
