"""Request protection, for both the token login and a mounted dashboard. Each of them sets ``g.access``.

* Every data change is a POST with a CSRF token (Flask-WTF), and needs write access.
* The content security policy forbids external resources, inline scripts and framing.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from flask import Flask, Response, abort, g, request
from flask_wtf.csrf import CSRFError, CSRFProtect

_POLICY = (
    "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; form-action 'self'; "
    "base-uri 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "Content-Security-Policy": _POLICY,
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}
#: Endpoints that accept a POST without write access or a CSRF token.
SESSION_ENDPOINTS = frozenset({"login", "logout"})


def is_read_only() -> bool:
    """Return whether the current request may not change anything."""
    return bool(g.get("access") != "write")


def is_refresh() -> bool:
    """Return whether an open page has sent the request by itself. It must not change the session of other tabs."""
    return "X-Refresh" in request.headers


def require_write_access() -> None:
    """Abort with 403 in a read-only request. Every POST is checked already; confirmation pages call this."""
    if is_read_only():
        abort(403, "Your access to this dashboard is read-only.")


def acting_user() -> str:
    """Return the name to record with an action: ``REMOTE_USER`` if it is set, otherwise ``dashboard``."""
    return str(request.environ.get("REMOTE_USER") or "dashboard")


def protect(app: Flask, *, read_only: bool) -> None:
    """Install the request checks and security headers on `app`, after the hook that sets ``g.access``."""
    app.config.update(
        WTF_CSRF_TIME_LIMIT=None,  # valid for the session: a page may be open for hours
        WTF_CSRF_SSL_STRICT=False,  # it compares Referer with Host, which a proxy may rewrite; see Sec-Fetch-Site below
        MAX_CONTENT_LENGTH=2**20,
        MAX_FORM_PARTS=5000,
    )

    @app.before_request
    def check_request() -> None:
        if read_only and "access" in g:
            g.access = "read"
        if request.method in ("GET", "HEAD"):
            return
        if request.endpoint not in SESSION_ENDPOINTS:
            require_write_access()
        # A site on a sibling domain can plant a cookie and thereby know a valid token.
        if request.headers.get("Sec-Fetch-Site") in ("same-site", "cross-site"):
            raise CSRFError

    csrf = CSRFProtect(app)
    # A CSRF token belongs to one session, but these forms must work in a tab that was opened before it began. A forged
    # login needs the login token, which is a secret itself, and a forged logout changes no data. The check of
    # Sec-Fetch-Site above still covers both.
    for endpoint in SESSION_ENDPOINTS & app.view_functions.keys():
        csrf.exempt(app.view_functions[endpoint])

    @app.after_request
    def add_security_headers(response: Response) -> Response:
        response.headers.update(_HEADERS)
        if request.endpoint != "static":
            response.headers["Cache-Control"] = "no-store"
        if response.status_code == 308:  # adds a trailing slash; behind a proxy, our scheme and host may be internal
            response.location = urlsplit(response.location)._replace(scheme="", netloc="").geturl()
        return response
