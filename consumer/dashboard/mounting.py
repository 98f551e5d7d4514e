"""The dashboard as part of another web application, which authenticates its users."""

from __future__ import annotations

import hmac
from collections.abc import Callable, Iterable
from typing import Final, Literal, get_args
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from flask import Flask, Response, g, request
from flask.sessions import SecureCookieSessionInterface

from consumer.dashboard.app import add_pages
from outbox.cli.options import consumer_schema_name
from outbox.errors import SettingsError
from outbox.loggers import Logger
from outbox.settings import DashboardSettings

_log = Logger("consumer.dashboard.server")

_MIN_KEY_LENGTH: Final = 32
_ACCESS: Final = "outbox.dashboard.access"

_Access = Literal["read", "write", "read:payloads", "write:payloads"]
_ANSWERS: Final = '"read", "write", "read:payloads", "write:payloads" or None'


class _CsrfCookie(SecureCookieSessionInterface):
    """A session for the CSRF secret and messages. The prefix and scheme are unknown until a request arrives."""

    def get_cookie_path(self, app: Flask) -> str:
        return request.script_root or "/"

    def get_cookie_secure(self, app: Flask) -> bool:
        return request.is_secure


def wsgi_app(
    *,
    secret_key: str | bytes,
    authorize: Callable[[WSGIEnvironment], _Access | None],
    settings: DashboardSettings | None = None,
) -> WSGIApplication:
    """Return the dashboard as a WSGI application, to mount under any prefix (``SCRIPT_NAME``).

    It opens no connection and starts no thread until the first request, so it can be called before a fork.

    Args:
        secret_key: Signs the CSRF cookie. At least 32 random characters, the same on every instance. It can be the
            application's own key, because the dashboard derives another from it.
        authorize: Called with the WSGI environment of every request. Returns ``"read"``, ``"write"``, or None to deny
            access. ``"read:payloads"`` and ``"write:payloads"`` grant the same access with payloads and error
            messages. It can set ``environ["REMOTE_USER"]``, which is recorded with a pause.
        settings: Default: from the environment, as for `outbox dashboard`. The token, host, port and URL are unused.

    Raises:
        SettingsError: An argument or setting is invalid.
    """
    if not isinstance(secret_key, str | bytes) or len(secret_key) < _MIN_KEY_LENGTH:
        raise SettingsError(
            f"secret_key: must be at least {_MIN_KEY_LENGTH} random characters, the same on every instance; "
            "generate it once with secrets.token_urlsafe(32)"
        )
    if not callable(authorize):
        raise SettingsError(f"authorize: must be a function of environ that returns {_ANSWERS}")
    key = secret_key.encode() if isinstance(secret_key, str) else secret_key
    app = Flask(__name__)
    app.session_interface = _CsrfCookie()
    app.config.update(
        SECRET_KEY=hmac.digest(key, b"outbox dashboard", "sha256"),
        SESSION_COOKIE_NAME="outbox_dashboard_csrf",
        SESSION_COOKIE_SAMESITE="Lax",  # with Strict, a link from another site would invalidate the open forms
    )

    @app.before_request
    def grant_access() -> None:
        access, _, suffix = request.environ[_ACCESS].partition(":")
        g.access = access
        g.hides_payloads = suffix != "payloads"

    add_pages(app, settings or DashboardSettings(), consumer_schema_name())

    def application(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        # Outside the dashboard's Flask context, which would hide the session of a Flask application.
        access = authorize(environ)
        if access not in get_args(_Access):
            return _denial(access)(environ, start_response)
        return app({**environ, _ACCESS: access}, start_response)

    return application


def _denial(access: object) -> Response:
    """Return a response in plain text, because the style sheet is denied too."""
    message = "Log in to the application with an account that has access to the dashboard."
    if access is not None:
        message = f"authorize must return {_ANSWERS}; it returned another {type(access).__name__} value."
        _log.error("dashboard access denied: %s", message, extra={"action": "dashboard_authorize_invalid"})
    return Response(f"Access denied. {message}\n", 403, {"Cache-Control": "no-store"}, mimetype="text/plain")
