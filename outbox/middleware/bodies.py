"""Streamed response bodies, whose code runs after the view has returned."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, Self

from outbox.envelope.context import SeparateContext


def has_descriptor(file: Any) -> bool:
    """Return whether a server can send the file with `sendfile`, which runs none of the application's code."""
    try:
        file.fileno()
    except (AttributeError, OSError, ValueError):
        return False
    return True


class Body:
    """Produces each chunk, and closes the body, in the request's context."""

    def __init__(self, body: Iterable[bytes], request: SeparateContext) -> None:
        self._body = body
        self._request = request
        self._chunks: Iterator[bytes] | None = None

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        if self._chunks is None:
            self._chunks = self._request.run(iter, self._body)
        return self._request.run(self._chunks.__next__)

    def close(self) -> None:
        if hasattr(self._body, "close"):
            self._request.run(self._body.close)


class AsyncBody:
    """Produces each chunk in the request's context."""

    def __init__(self, chunks: AsyncIterator[bytes], request: SeparateContext) -> None:
        self._chunks: AsyncIterator[bytes] | None = chunks
        self._request = request

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if self._chunks is None:
            raise StopAsyncIteration
        return await self._request.run_async(self._chunks.__anext__)

    def close(self) -> None:
        """Release the generator, which Django does not close if the client disconnects.

        asyncio closes it in the context that drops the last reference. If that were left to the garbage collector, the
        generator's `finally` clause could run with another request's values.
        """
        self._chunks = None
