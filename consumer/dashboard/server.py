"""The HTTP server of `outbox dashboard`."""

from __future__ import annotations

import ipaddress
import secrets
import socket
import threading
import time
from urllib.parse import urlsplit

import typer
import waitress

from consumer.dashboard.app import create_app
from outbox.cli.commands import signal_flag
from outbox.errors import SettingsError
from outbox.loggers import Logger
from outbox.settings import DashboardSettings

_log = Logger("consumer.dashboard.server")

_THREADS = 8
#: Background poll interval, which prevents sparkline gaps while no page is open.
_POLL_SECONDS = 5.0
#: How often the main thread checks that the server is still running.
_WATCH_SECONDS = 1.0


def serve(settings: DashboardSettings, consumer_schema: str) -> None:
    """Serve the dashboard until SIGTERM or Ctrl-C.

    Raises:
        SettingsError: The host and port cannot be bound.
    """
    configured_token = settings.dashboard_token
    token = configured_token.get_secret_value() if configured_token else secrets.token_urlsafe(24)
    app = create_app(settings, token, consumer_schema)
    host, port = settings.dashboard_host, settings.dashboard_port
    try:
        listener = socket.create_server(
            (host, port),
            family=socket.AF_INET6 if ":" in host else socket.AF_INET,
            dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6(),
        )
    except OSError as error:
        reason = error.strerror or str(error)
        raise SettingsError(
            f"OUTBOX_DASHBOARD_HOST, OUTBOX_DASHBOARD_PORT: cannot listen on {host}:{port}: {reason}; "
            "choose another --host or --port (0 selects a free port)"
        ) from None
    prefix = urlsplit(settings.dashboard_url or "").path.rstrip("/")
    server = waitress.create_server(app, sockets=[listener], threads=_THREADS, ident=None, url_prefix=prefix)
    url_host = "localhost" if host in ("0.0.0.0", "::") else f"[{host}]" if ":" in host else host
    url = (settings.dashboard_url or f"http://{url_host}:{listener.getsockname()[1]}").rstrip("/")
    stopping = signal_flag()
    typer.echo(f"The dashboard is at {url}/" + ("" if configured_token else f"login?token={token}"))
    if not _is_loopback(host):
        _log.warning(
            "the dashboard is listening on %s without TLS and other hosts may reach it; put it behind an HTTPS proxy",
            host,
            extra={"action": "dashboard_exposed"},
        )

    def poll() -> None:
        while True:
            time.sleep(_POLL_SECONDS)
            app.extensions["outbox_status"].get(0)

    threading.Thread(target=poll, name="dashboard-poll", daemon=True).start()
    # Only an exception ends `run`, and Python discards one that a signal handler raises inside a finalizer.
    serving = threading.Thread(target=server.run, name="dashboard-server", daemon=True)
    serving.start()
    while not stopping.wait(_WATCH_SECONDS):
        if not serving.is_alive():  # the thread has printed its traceback
            raise SystemExit(1)
    server.task_dispatcher.shutdown()  # waits up to five seconds for running requests


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
