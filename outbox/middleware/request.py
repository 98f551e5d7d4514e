"""The context with which a request starts.

The context in which a server calls the middleware can hold an earlier request's values, because requests share threads
and connections. Those values are ignored unless they provably belong to this request.
"""

from __future__ import annotations

import re
import threading
import uuid
from collections.abc import Mapping, MutableMapping, Sequence
from typing import Any, Final

from outbox.envelope.context import REQUEST_ID, SeparateContext, current_context, hide_from_finalizers
from outbox.errors import SettingsError
from outbox.test_runners.running_test import is_test_running

_VALID_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")
#: The key that marks a request which has passed through a middleware of this package.
_STARTED: Final = "outbox.context"


def start_request(environment: MutableMapping[str, Any], request_id: str, *, isolated: bool = False) -> SeparateContext:
    """Return the context of a request.

    Args:
        environment: The ASGI scope or the WSGI environment.
        request_id: The header `X-Request-ID`, in which a client can send anything.
        isolated: Whether the caller leaves the context whenever the application calls the server.

    Raises:
        SettingsError: Code outside the middleware has bound values, which the request would lose.
    """
    hide_from_finalizers()  # for example, Starlette leaves the generator of an abandoned stream to the collector
    if not _VALID_ID.fullmatch(request_id):
        request_id = str(uuid.uuid4())
    values = {REQUEST_ID: request_id}
    environment = environment.get("wsgi_environ", environment)  # present if a WSGI application has mounted this one
    caller = SeparateContext.of_caller()
    if _is_mounted(environment, caller):
        values.update(current_context())
    else:
        _refuse_outer_values(environment, caller)
    environment[_STARTED] = True
    return SeparateContext.of_request(values, isolated=isolated)


def _is_mounted(environment: Mapping[str, Any], caller: SeparateContext) -> bool:
    """Return whether an outer application has already started this request."""
    if _STARTED in environment:
        return caller.is_request
    # An adapter from ASGI to WSGI builds a new environment, which lacks the mark. An isolated context never reaches
    # the server, so it cannot be an earlier request's.
    return caller.is_isolated and not _is_asgi(environment)


def _refuse_outer_values(environment: Mapping[str, Any], caller: SeparateContext) -> None:
    """Refuse a request that starts in an open `bind` block, unless a view or a test is calling an in-process client."""
    names = sorted(current_context())
    if not names or caller.binding_thread is None or caller.is_request:
        return
    if is_test_running() and not _is_bound_behind_test_client(environment, caller):
        return
    raise SettingsError(
        f"code outside the middleware of outbox.middleware has bound {', '.join(names)}, which the request would "
        "lose. Make the library's middleware the outermost: in FastAPI, call app.add_middleware(ASGIMiddleware) "
        "last; in Flask, wrap app.wsgi_app in WSGIMiddleware last; in Django, list DjangoMiddleware first. If "
        "another application mounts this one, add the middleware to that application too"
    )


def _is_bound_behind_test_client(environment: Mapping[str, Any], caller: SeparateContext) -> bool:
    """Starlette's client runs the application in a thread of its own. Other clients share the test's thread."""
    is_own_thread = _is_asgi(environment) and threading.current_thread() is not threading.main_thread()
    return is_own_thread and caller.binding_thread == threading.get_ident()


def _is_asgi(environment: Mapping[str, Any]) -> bool:
    return isinstance(environment.get("headers"), Sequence) and environment.get("type") in ("http", "websocket")
