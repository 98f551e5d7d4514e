"""How a case's application reaches PostgreSQL, and with which password."""

from __future__ import annotations

import itertools
import os
import secrets
import signal
from contextlib import ExitStack
from pathlib import Path

import psycopg
from psycopg.conninfo import make_conninfo

from pytest_outbox import started
from tests.proof.combinations.servers import Servers
from tests.support.bouncer import Bouncer
from tests.support.proxy import Proxy
from tests.support.waiting import eventually


class Route:
    """Every route begins with `proxy`, which is transparent until a scenario uses it for a fault.

    Args:
        folder: Where the application finds its password.
    """

    def __init__(self, stack: ExitStack, kind: str, servers: Servers, url: str, role: str, folder: Path) -> None:
        self._servers = servers
        self._role = role
        self._issued = itertools.count()  # PgBouncer reloads its file if the size differs, or the time in seconds
        self._folder = folder
        self._bouncer: Bouncer | None = None
        port = servers.postgres.port
        if kind == "pgbouncer":  # it checks the password itself, and PostgreSQL trusts it
            folder.chmod(0o755)
            (folder / "users").touch()
            options = {"pool_size": 20, "auth_type": "plain", "auth_file": str(folder / "users")}
            self._bouncer = stack.enter_context(started(Bouncer, target=make_conninfo(url, user=role), **options))
            port = self._bouncer.port
        else:
            servers.execute(f"GRANT with_password TO {role}")
        self._address = make_conninfo(url, user=role, port=port)
        self.proxy = stack.enter_context(Proxy(port))
        self.proxy.hides_process_ids = kind == "hiding_proxy"
        self.replace_password()

    def replace_password(self) -> None:
        """Issue a new password, and refuse the earlier one. Open connections continue."""
        self.password = secrets.token_hex(8 + next(self._issued))
        if self._bouncer:
            self._replace("users", f'"{self._role}" "{self.password}"\n')
            os.kill(self._bouncer.pid, signal.SIGHUP)
        else:
            self._servers.execute(f"ALTER ROLE {self._role} PASSWORD '{self.password}'")
        self._replace("password", self.password)
        eventually(self._can_log_in, ignoring=(psycopg.OperationalError,))

    def _replace(self, name: str, text: str) -> None:
        """Replace a file atomically."""
        (self._folder / "new").write_text(text)
        (self._folder / "new").rename(self._folder / name)

    def _can_log_in(self) -> bool:
        with psycopg.connect(self._address, password=self.password):
            return True
