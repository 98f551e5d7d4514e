"""The HTTP server of `outbox dashboard`."""

from __future__ import annotations

import ipaddress
import logging
import secrets
import socket
import sys
import threading
from urllib.parse import urlsplit

import typer
import waitress

from consumer.dashboard.app import create_app
from outbox.cli.commands import stop_on_signals
from outbox.errors import SettingsError
from outbox.settings import DashboardSettings

_log = logging.getLogger("consumer.dashboard.server")

_THREADS = 8
#: Background poll interval, which prevents sparkline gaps while no page is open.
_LOOK_SECONDS = 5.0


def serve(settings: DashboardSettings, consumer_schema: str) -> None:
    """Serve the dashboard until SIGTERM or Ctrl-C.

    Raises:
        SettingsError: The host and port cannot be bound.
    """
    given = settings.dashboard_token
    token = given.get_secret_value() if given else secrets.token_urlsafe(24)
    app = create_app(settings, token, consumer_schema)
    host, port = settings.dashboard_host, settings.dashboard_port
    try:
        listening = socket.create_server(
            (host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET,
            dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
        )  # fmt: skip
    except OSError as error:
        reason = error.strerror or str(error)
        raise SettingsError(
            f"OUTBOX_DASHBOARD_HOST, OUTBOX_DASHBOARD_PORT: cannot listen on {host}:{port}: {reason}; say another --port (0: any that "
            "is free) or --host"
        ) from None
    prefix = urlsplit(settings.dashboard_url or "").path.rstrip("/")
    server = waitress.create_server(app, sockets=[listening], threads=_THREADS, ident=None, url_prefix=prefix)
    here = "localhost" if host in ("0.0.0.0", "::") else f"[{host}]" if ":" in host else host
    address = (settings.dashboard_url or f"http://{here}:{listening.getsockname()[1]}").rstrip("/")
    typer.echo(f"The dashboard is at {address}/" + ("" if given else f"login?token={token}"))
    if not _is_loopback(host):
        _log.warning(
            "the dashboard listens on %s, where others can reach it, and speaks no TLS: put a proxy with HTTPS before it", host,
            extra={"action": "dashboard_exposed"},
        )  # fmt: skip
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(_LOOK_SECONDS):
            app.extensions["outbox_look"].newest(0)

    threading.Thread(target=watch, name="dashboard-watch", daemon=True).start()
    stop_on_signals(sys.exit)  # SystemExit stops `run`
    try:
        server.run()
    finally:
        ended.set()
        server.close()


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
