"""A PostgreSQL server that copies an initialized data directory, which is much faster than running initdb."""

from __future__ import annotations

import atexit
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import IO

import psutil

from outbox.embedded import PostgresServer
from tests.support.children import children

#: Data directories that no server has run on, by initdb program.
_templates: dict[Path, Path] = {}


class CachedPostgres(PostgresServer):
    """Runs initdb once per process and version. Servers of one version share a system identifier."""

    def _prepare(self, data: Path, log: IO[bytes]) -> None:
        if data.exists() or not self._temporary:
            super()._prepare(data, log)
        elif template := _templates.get(self._initdb):
            _copy(template, data)
        else:
            super()._prepare(data, log)
            folder = tempfile.mkdtemp(prefix="outbox-initdb-")
            atexit.register(shutil.rmtree, folder, ignore_errors=True)
            _templates[self._initdb] = _copy(data, Path(folder, "data"))

    def close(self) -> None:
        """Also reap the processes of a killed server, which this process adopts once it has a fork server.

        Otherwise hundreds of zombies accumulate, and slow down every listing of processes.
        """
        super().close()
        for child in children():
            if child.name() == "postgres" and child.status() == psutil.STATUS_ZOMBIE:
                child.wait()


def _copy(source: Path, target: Path) -> Path:
    subprocess.run(["cp", "-Rp", source, target], check=True)  # unlike shutil, cp preserves the owner
    return target
