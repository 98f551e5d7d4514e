"""Standbys and backups of a running server. Each copy lives in its primary's directory and must stop first."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import psycopg

from outbox.embedded import PostgresServer
from outbox.embedded.system import as_account, postgres_account
from tests.support.waiting import eventually

#: Settings that allow replication.
PRIMARY = {"wal_level": "replica", "max_wal_senders": "4", "hot_standby": "on", "fsync": "off"}


def folder(server: PostgresServer, name: str) -> Path:
    """Create a directory that the server can write to."""
    created = server.data_dir / name
    created.mkdir()
    if account := postgres_account():
        os.chown(created, *account)
    return created


def base_backup(server: PostgresServer, binaries: Path, name: str) -> Path:
    """Back up the server and return a `data_dir` that starts as a standby."""
    created = folder(server, name)
    command = [binaries / "pg_basebackup", "-d", server.url, "-D", created / "data", "-R", "-c", "fast", "--no-sync"]
    subprocess.run(command, **as_account(postgres_account()), cwd="/", check=True, capture_output=True)
    return created


def copied(backup: Path, name: str) -> Path:
    """Copy a backup that has not been started."""
    created = shutil.copytree(backup, backup.with_name(name), copy_function=shutil.copy)
    if account := postgres_account():
        for path in (created, *created.rglob("*")):
            os.chown(path, *account)
    (created / "data").chmod(0o700)
    return created


def hold_back(primary: PostgresServer, standby: PostgresServer) -> None:
    """Wait until the standby has caught up, then stop replication."""
    with psycopg.connect(primary.url, autocommit=True) as here, psycopg.connect(standby.url, autocommit=True) as there:
        row = here.execute("SELECT pg_current_wal_lsn()").fetchone()
        assert row is not None
        eventually(lambda: _one(there, "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn", row[0]))
        there.execute("ALTER SYSTEM SET primary_conninfo = ''")
        there.execute("SELECT pg_reload_conf()")
        eventually(lambda: _one(there, "SELECT count(*) = 0 FROM pg_stat_wal_receiver"))


def promote(standby: PostgresServer) -> None:
    """Promote a standby to primary."""
    with psycopg.connect(standby.url, autocommit=True) as there:
        # Recovery cancels statements that conflict with it, which would include a waiting pg_promote().
        conflict = (psycopg.errors.SerializationFailure,)
        eventually(lambda: _one(there, "SELECT pg_promote(wait => false)"), ignoring=conflict)
        eventually(lambda: _one(there, "SELECT NOT pg_is_in_recovery()"), ignoring=conflict)


def _one(connection: psycopg.Connection, query: str, *parameters: object) -> object:
    row = connection.execute(query, parameters).fetchone()
    return row[0] if row else None
