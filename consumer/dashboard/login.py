"""The token login of `outbox dashboard`.

* Logging in with the token begins a session, which ends at logout, after 12 hours, or when the process exits.
* The tabs of a browser share one session. Logging in again keeps it, because the forms of the open tabs belong to it.
* Requests with an unknown Host name are rejected, which prevents DNS rebinding.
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

from flask import Flask, abort, g, redirect, render_template, request, session, url_for
from flask.typing import ResponseReturnValue

from consumer.dashboard.security import is_refresh
from outbox import clock
from outbox.settings import DashboardSettings

#: Endpoints that need no login.
_PUBLIC_ENDPOINTS = frozenset({"login", "logout", "static"})
_SESSION_LIFETIME = timedelta(hours=12)
#: Maximum characters of the URL saved during login. It shares the session cookie, and browsers drop cookies over 4096
#: bytes.
_MAX_NEXT_URL_LENGTH = 2000


class LoginRateLimiter:
    """A login rate limit per client address. A blocked address is rejected even with the correct token.

    Args:
        max_failures: Failed attempts within `window_seconds` that block an address.
        max_addresses: Maximum addresses tracked. The one that failed least recently is evicted first.
    """

    def __init__(self, max_failures: int = 10, window_seconds: float = 60, max_addresses: int = 10_000) -> None:
        self._max_failures, self._window_seconds, self._max_addresses = max_failures, window_seconds, max_addresses
        self._failures: OrderedDict[str, list[float]] = OrderedDict()
        self._lock = threading.Lock()

    def wait_seconds(self, address: str) -> float:
        """Return the time until the next attempt is allowed, or 0."""
        with self._lock:
            recent = self._recent(address)
            return (
                recent[-self._max_failures] + self._window_seconds - clock.monotonic()
                if len(recent) >= self._max_failures
                else 0
            )

    def record_failure(self, address: str) -> None:
        """Record a failed attempt."""
        with self._lock:
            self._failures[address] = [*self._recent(address), clock.monotonic()]
            self._failures.move_to_end(address)
            if len(self._failures) > self._max_addresses:
                self._failures.popitem(last=False)

    def _recent(self, address: str) -> list[float]:
        since = clock.monotonic() - self._window_seconds
        return [at for at in self._failures.get(address, ()) if at > since]


class Sessions:
    """The sessions that have not ended. A cookie only names one, so a copy of it ends with the original."""

    def __init__(self) -> None:
        self._expiries: dict[str, float] = {}  # in Unix time, which also passes while a laptop sleeps
        self._lock = threading.Lock()

    def begin(self) -> str:
        """Return the ID of a new session, and forget the expired ones."""
        session_id = secrets.token_urlsafe()
        now = time.time()
        with self._lock:
            self._expiries = {each: expiry for each, expiry in self._expiries.items() if expiry > now}
            self._expiries[session_id] = now + _SESSION_LIFETIME.total_seconds()
        return session_id

    def is_active(self, session_id: str) -> bool:
        """Return whether a session has begun and has not ended."""
        return time.time() < self._expiries.get(session_id, 0)

    def end(self, session_id: str) -> None:
        """End a session, if it is active."""
        with self._lock:
            self._expiries.pop(session_id, None)


def require_login(app: Flask, settings: DashboardSettings, token: str) -> None:
    """Install the login check and the login and logout routes on `app`. Whoever logs in has write access."""
    public_url = urlsplit(settings.dashboard_url or "")
    limiter = LoginRateLimiter()
    sessions = Sessions()
    app.config.update(
        SECRET_KEY=secrets.token_bytes(32),
        SESSION_COOKIE_NAME=f"outbox_dashboard_{settings.dashboard_port}",  # cookies are not scoped by port
        SESSION_COOKIE_HTTPONLY=True,
        SESSION_COOKIE_SAMESITE="Strict",
        SESSION_COOKIE_SECURE=public_url.scheme == "https",
        PERMANENT_SESSION_LIFETIME=_SESSION_LIFETIME,
        SESSION_REFRESH_EACH_REQUEST=False,  # a late response could otherwise undo a logout
    )

    def is_logged_in() -> bool:
        return sessions.is_active(session.get("id", ""))

    @app.before_request
    def check_request() -> ResponseReturnValue | None:
        if not _is_allowed_host(request.host, public_url.hostname):
            abort(421)
        is_cross_site = request.method == "GET" and request.headers.get("Sec-Fetch-Site") == "cross-site"
        if is_cross_site and request.endpoint != "static" and not is_logged_in():
            # Cross-site navigation omits the SameSite cookie. The browser sends it when this page reloads itself.
            # The token link takes this detour too, or it would replace a session that it cannot see.
            return render_template("reload.html")
        if request.endpoint in _PUBLIC_ENDPOINTS:
            return None
        if not is_logged_in():
            if request.method != "GET":
                abort(401)
            next_url = "/" + request.url.removeprefix(request.host_url)  # preserves escapes, such as of newlines
            is_page = request.endpoint and not is_refresh()
            if is_page and len(next_url) <= _MAX_NEXT_URL_LENGTH:
                session["next_url"] = next_url
            return redirect(url_for("login"), 303)
        g.access = "write"
        g.hides_payloads = False
        return None

    @app.route("/login", methods=["GET", "POST"])
    def login() -> ResponseReturnValue:
        submitted = request.form.get("token") or request.args.get("token")
        if submitted is None:
            return redirect(url_for("overview"), 303) if is_logged_in() else render_template("login.html")
        address = request.remote_addr or ""
        if (wait := limiter.wait_seconds(address)) > 0:
            page = render_template(
                "login.html", error=f"Too many failed login attempts. Try again in {wait:.0f} seconds."
            )
            return page, 429, {"Retry-After": str(int(wait) + 1)}
        if not hmac.compare_digest(submitted.strip().encode(errors="replace"), token.encode()):
            limiter.record_failure(address)
            return render_template("login.html", error="Invalid token."), 403
        if is_logged_in():
            # This allows no session fixation. Only the token begins a session, so whoever could plant an active one
            # already has all the access that a login grants. Its expiry is not extended.
            return redirect(url_for("overview"), 303)
        next_url = session.get("next_url")
        session.clear()  # also discards the CSRF secret, which may have been planted
        session["id"] = sessions.begin()
        session.permanent = True
        return redirect(next_url or url_for("overview"), 303)

    @app.post("/logout")
    def logout() -> ResponseReturnValue:
        if is_logged_in():  # otherwise the response could delete a cookie that the browser has withheld
            sessions.end(session["id"])
            session.clear()
        return redirect(url_for("login"), 303)


def _is_allowed_host(host: str, configured_name: str | None) -> bool:
    """Return whether the host is localhost, the configured name, or an IP address, which cannot be rebound."""
    hostname = (urlsplit(f"//{host}").hostname or "").rstrip(".")
    if hostname in ("localhost", configured_name):
        return True
    try:
        ipaddress.ip_address(hostname)
    except ValueError:
        return False
    return True
