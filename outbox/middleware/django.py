"""The middleware for Django. This module can be imported without Django."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox.envelope.context import SeparateContext
from outbox.middleware.bodies import AsyncBody, Body, has_descriptor
from outbox.middleware.request import start_request

if TYPE_CHECKING:
    from django.http import HttpRequest


class DjangoMiddleware:
    """Gives each request of a Django site its own context, under WSGI or ASGI.

    List `"outbox.middleware.DjangoMiddleware"` first in `MIDDLEWARE`.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        from asgiref.sync import iscoroutinefunction, markcoroutinefunction

        self.get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        environment = getattr(request, "scope", request.META)
        context = start_request(environment, request.META.get("HTTP_X_REQUEST_ID", ""))
        if self._is_async:
            return self._respond_async(request, context)
        response = context.run(self.get_response, request)
        _stream_in_context(response, context)
        return response

    async def _respond_async(self, request: HttpRequest, context: SeparateContext) -> Any:
        response = await context.run_async(self.get_response, request)
        _stream_in_context(response, context)
        return response


def _stream_in_context(response: Any, context: SeparateContext) -> None:
    if not response.streaming:
        return
    # The response closes the view's generator itself, and not through the wrapper below.
    response.close = partial(context.run, response.close)
    if has_descriptor(getattr(response, "file_to_stream", None)):
        return  # replacing the content would keep the server from using `sendfile`
    if response.is_async:
        response.streaming_content = AsyncBody(response.streaming_content, context)
    else:
        response.streaming_content = Body(response.streaming_content, context)
