"""The types of the functions that the decorators of `Consumer` accept, for type checkers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Concatenate, Protocol, TypeVar

from consumer.handlers.table import Wrapper
from consumer.handlers.tasks import P, R
from outbox.envelope import Envelope

Handler = Callable[[Any, Any], object]
Lifespan = Callable[
    [], Iterator[object] | AsyncIterator[object] | AbstractContextManager[object] | AbstractAsyncContextManager[object]
]
F = TypeVar("F", bound=Handler | Callable[[Any], object])
W = TypeVar("W", bound=Wrapper)
L = TypeVar("L", bound=Lifespan)
PeriodicFunction = TypeVar("PeriodicFunction", bound=Handler | Callable[[Any], object] | Callable[[], object])
Callback = TypeVar("Callback", bound=Callable[[Any, Any, Any], object] | Callable[[Any, Any], object])
T = TypeVar("T")


class HandlerDecorator(Protocol[T]):
    """Makes type checkers compare a handler's payload type with that of its `EventType`."""

    def __call__(
        self, function: Callable[Concatenate[Envelope[T], P], R], /
    ) -> Callable[Concatenate[Envelope[T], P], R]: ...


class BatchDecorator(Protocol[T]):
    """The same for a batch handler."""

    def __call__(
        self, function: Callable[Concatenate[list[Envelope[T]], P], R], /
    ) -> Callable[Concatenate[list[Envelope[T]], P], R]: ...
