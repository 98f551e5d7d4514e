"""Dashboard authentication and request protection.

* Logging in with the token sets a signed cookie, valid for 12 hours or until the process exits.
* Requests with an unknown Host name are rejected, which prevents DNS rebinding.
* Every data change is a POST with a CSRF token (Flask-WTF). Read-only mode rejects these requests.
* The content security policy forbids external resources, inline scripts and framing.
"""

from __future__ import annotations

import hmac
import ipaddress
import secrets
import threading
import time
from collections import OrderedDict
from datetime import timedelta
from urllib.parse import urlsplit

from flask import Flask, Response, abort, redirect, render_template, request, session, url_for
from flask.typing import ResponseReturnValue
from flask_wtf.csrf import CSRFProtect

from outbox.settings import DashboardSettings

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
#: Endpoints that need no login.
_OPEN = frozenset({"login", "static"})
_SESSION = timedelta(hours=12)
#: Maximum characters of the URL saved during login. It shares the session cookie, and browsers drop cookies over 4096
#: bytes.
_LONGEST_WANTED = 2000


class Attempts:
    """A login rate limit per client address. A blocked address is rejected even with the correct token.

    Args:
        most: Failed attempts within `seconds` that block an address.
        addresses: Maximum addresses tracked. The one that failed least recently is evicted first.
    """

    def __init__(self, most: int = 10, seconds: float = 60, addresses: int = 10_000) -> None:
        self._most, self._seconds, self._addresses = most, seconds, addresses
        self._wrong: OrderedDict[str, list[float]] = OrderedDict()
        self._lock = threading.Lock()

    def wait_seconds(self, address: str) -> float:
        """Return the time until the next attempt is allowed, or 0."""
        with self._lock:
            recent = self._recent(address)
            return recent[-self._most] + self._seconds - time.monotonic() if len(recent) >= self._most else 0

    def failed(self, address: str) -> None:
        """Record a failed attempt."""
        with self._lock:
            self._wrong[address] = [*self._recent(address), time.monotonic()]
            self._wrong.move_to_end(address)
            if len(self._wrong) > self._addresses:
                self._wrong.popitem(last=False)

    def _recent(self, address: str) -> list[float]:
        since = time.monotonic() - self._seconds
        return [at for at in self._wrong.get(address, ()) if at > since]


def protect(app: Flask, settings: DashboardSettings, token: str) -> None:
    """Install the request checks, security headers, and login and logout routes on `app`."""
    address = urlsplit(settings.dashboard_url or "")
    attempts = Attempts()
    app.config.update(
        SECRET_KEY=secrets.token_bytes(32),
        SESSION_COOKIE_NAME=f"outbox_dashboard_{settings.dashboard_port}",  # cookies are not scoped by port
        SESSION_COOKIE_HTTPONLY=True,
        SESSION_COOKIE_SAMESITE="Strict",
        SESSION_COOKIE_SECURE=address.scheme == "https",
        PERMANENT_SESSION_LIFETIME=_SESSION,
        SESSION_REFRESH_EACH_REQUEST=False,  # a late response could otherwise undo a logout
        WTF_CSRF_TIME_LIMIT=None,  # valid for the session: a page may be open for hours
        MAX_CONTENT_LENGTH=2**20,
        MAX_FORM_PARTS=5000,
    )

    @app.before_request
    def admit() -> ResponseReturnValue | None:
        if not _is_ours(request.host, address.hostname):
            abort(421)
        if request.endpoint in _OPEN:
            return None
        if not session.get("admitted"):
            if request.method != "GET":
                abort(401)
            if request.headers.get("Sec-Fetch-Site") == "cross-site":
                # Cross-site navigation omits the SameSite cookie. This page reloads itself so that the browser sends
                # it.
                return render_template("again.html")
            wanted = "/" + request.url.removeprefix(request.host_url)  # preserves escapes, such as of newlines
            if request.endpoint and len(wanted) <= _LONGEST_WANTED:
                session["wanted"] = wanted
            return redirect(url_for("login"), 303)
        if settings.dashboard_read_only and request.method not in ("GET", "HEAD") and request.endpoint != "logout":
            abort(403, "This dashboard is read-only.")
        return None

    CSRFProtect(app)

    @app.after_request
    def harden(response: Response) -> Response:
        response.headers.update(_HEADERS)
        if request.endpoint != "static":
            response.headers["Cache-Control"] = "no-store"
        return response

    @app.route("/login", methods=["GET", "POST"])
    def login() -> ResponseReturnValue:
        given = request.form.get("token") or request.args.get("token")
        if given is None:
            return redirect(url_for("overview"), 303) if session.get("admitted") else render_template("login.html")
        who = request.remote_addr or ""
        if (wait := attempts.wait_seconds(who)) > 0:
            page = render_template("login.html", wrong=f"Too many wrong tokens. Try again in {wait:.0f} seconds.")
            return page, 429, {"Retry-After": str(int(wait) + 1)}
        if not hmac.compare_digest(given.strip().encode(errors="replace"), token.encode()):
            attempts.failed(who)
            return render_template("login.html", wrong="That is not the token."), 403
        wanted = session.get("wanted")
        session.clear()
        session["admitted"] = session.permanent = True
        return redirect(wanted or url_for("overview"), 303)

    @app.post("/logout")
    def logout() -> ResponseReturnValue:
        session.clear()
        return redirect(url_for("login"), 303)


def _is_ours(host: str, name: str | None) -> bool:
    """Return whether the host is localhost, the configured name, or an IP address, which cannot be rebound."""
    found = (urlsplit(f"//{host}").hostname or "").rstrip(".")
    if found in ("localhost", name):
        return True
    try:
        ipaddress.ip_address(found)
    except ValueError:
        return False
    return True
