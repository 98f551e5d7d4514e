"""The context with which a request starts."""

from __future__ import annotations

import re
import uuid
from collections.abc import MutableMapping
from typing import Any, Final

from outbox.envelope.context import REQUEST_ID, SeparateContext, current_context, hide_from_finalizers

_VALID_ID: Final = re.compile(r"[A-Za-z0-9._-]{1,64}")
#: The key that marks a request which has passed through a middleware of this package.
_STARTED: Final = "outbox.context"


def start_request(environment: MutableMapping[str, Any], request_id: str) -> SeparateContext:
    """Return the context of a request.

    Args:
        environment: The ASGI scope or the WSGI environment.
        request_id: The header `X-Request-ID`, in which a client can send anything.
    """
    hide_from_finalizers()  # for example, Starlette leaves the generator of an abandoned stream to the collector
    if not _VALID_ID.fullmatch(request_id):
        request_id = str(uuid.uuid4())
    values = {REQUEST_ID: request_id}
    # A mounted application continues the outer one's request. Any other current values may be an earlier request's.
    if _STARTED in environment:
        values.update(current_context())
    environment[_STARTED] = True
    return SeparateContext.of_request(values)
