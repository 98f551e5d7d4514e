"""The function that has opened a `with context.bind(…)` block.

A middleware that binds a value and a test that binds one around its client leave the same context, often in the same
thread and task. They differ in that only the middleware has received the request as an argument.
"""

from __future__ import annotations

import inspect
from types import FrameType
from typing import Final

#: The methods through which one context manager enters another on behalf of its caller.
_ENTERING: Final = frozenset(["__enter__", "__aenter__", "enter_context", "enter_async_context"])


class Block:
    """Refers to the function that opened a block, until the block ends."""

    def __init__(self, caller: FrameType) -> None:
        # The application can wrap `bind` in a context manager of its own, which is a class or a generator.
        while caller.f_back is not None and (_is_entering(caller) or _is_entering(caller.f_back)):
            caller = caller.f_back
        self._frame: FrameType | None = caller

    def end(self) -> None:
        """Release the function's variables, because copies of the context can outlive the block."""
        self._frame = None

    def arguments(self) -> list[object]:
        """Return the values of the function's named parameters and its closure, or nothing if the block has ended."""
        frame = self._frame
        if frame is None:
            return []
        call = inspect.getargvalues(frame)
        return [call.locals.get(name) for name in [*call.args, *frame.f_code.co_freevars]]


def _is_entering(frame: FrameType) -> bool:
    return frame.f_code.co_name in _ENTERING
