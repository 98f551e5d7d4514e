"""The middleware for ASGI applications."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from typing import Any

from outbox.envelope.context import SeparateContext, hide_from_finalizers
from outbox.middleware.request import start_request


class ASGIMiddleware:
    """Gives each HTTP request and each WebSocket connection of an ASGI application its own context.

    In FastAPI or Starlette, call `app.add_middleware(ASGIMiddleware)` after you have added all other middleware.
    """

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self.app = app

    async def __call__(
        self,
        scope: MutableMapping[str, Any],
        receive: Callable[[], Awaitable[Any]],
        send: Callable[[Any], Awaitable[None]],
    ) -> None:
        if scope["type"] not in ("http", "websocket"):
            hide_from_finalizers()  # for the async generators that the lifespan starts
            await self.app(scope, receive, send)
            return

        # In `receive` and `send`, the server registers callbacks that start the connection's next request.
        # asyncio gives them the current context, which must therefore not be this request's.
        server = SeparateContext.of_caller()

        async def receive_outside() -> Any:
            return await server.run_async(receive)

        async def send_outside(message: Any) -> None:
            await server.run_async(send, message)

        if not isinstance(scope["headers"], Sequence):
            scope["headers"] = list(scope["headers"])  # ASGI allows an iterable that can be read only once
        request_id = dict(scope["headers"]).get(b"x-request-id", b"")
        request = start_request(scope, request_id.decode("latin-1"), isolated=True)
        await request.run_async(self.app, scope, receive_outside, send_outside)
