"""The `on_dead` callback and its argument."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

from consumer.handlers.parameter_order import check_parameter_order
from consumer.handlers.signatures import is_asynchronous, session_class, takes_session
from outbox.errors import SettingsError


@dataclass(frozen=True, slots=True)
class FailureDetails:
    """Why an event is dead-lettered, as stored in ``dead_letters``.

    Attributes:
        reason: The reason code, such as ``attempts``, ``rejected`` or ``payload``.
        error: The error message.
        error_class: The name of the exception's class, if the handler raised one.
        attempts: The number of attempts.
    """

    reason: str
    error: str
    error_class: str | None = None
    attempts: int = 1


class DeadCallback:
    """A function registered with `Consumer.on_dead`, and its options.

    Attributes:
        around: The consumer's wrapper, which also prepares the callback's session.
        session_class, order_advice: As in `Registered`.

    Raises:
        SettingsError: The function takes other arguments, is a generator, or is async with `raw`.
    """

    def __init__(self, function: Callable[..., object], *, raw: bool, timeout_seconds: float) -> None:
        self.takes_session = takes_session(partial(function, None)) if callable(function) else True
        try:
            with suppress(ValueError, NameError):  # a builtin, or an annotation that only type checkers can resolve
                inspect.signature(function).bind(*[None] * (2 + self.takes_session))
        except TypeError as error:
            raise SettingsError(f"must take (event, failure) or (event, failure, session): {error}") from None
        order_problem = check_parameter_order(function, ["event", "failure"], has_session=self.takes_session)
        self.order_advice = order_problem and f"the on_dead callback {order_problem}"
        self.function, self.raw, self.timeout_seconds = function, raw, timeout_seconds
        self.around: Callable[[Any, Any], Any] | None = None
        self.asynchronous = is_asynchronous(function, raw)
        self.session_class = session_class(partial(function, None))

    def bind(self, failure: FailureDetails) -> Callable[..., object]:
        """Return the callback with the arguments of a handler."""
        return wraps(self.function)(lambda event, *session: self.function(event, failure, *session))
