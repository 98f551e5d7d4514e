"""What a consumer has registered, and the questions that workers and commands ask about it."""

from __future__ import annotations

from typing import Literal

from consumer.copies.definition import KeptCopy
from consumer.handlers import request_commits
from consumer.handlers.dead_callback import DeadCallback
from consumer.handlers.decorator_types import Lifespan
from consumer.handlers.enqueueing import scoped_of
from consumer.handlers.options import Order, Retry
from consumer.handlers.table import CATCH_ALL, HandlerTable, Registered, Wrapper
from consumer.schedules import Schedule
from outbox.envelope import is_queue


class Definition:
    """The state of a `consumer.Consumer`, which validates the arguments and adds the decorators."""

    def __init__(
        self,
        name: str,
        topics: tuple[str, ...],
        start: Literal["earliest", "latest"] | None,
        retry: Retry,
        database: object,
    ) -> None:
        self.name = name
        self.has_queues = any(map(is_queue, topics))
        self.has_started = False  # internal: a worker has read `topics`, which must not change any more
        self.start = start
        self.retry = retry
        self.database = database
        self.wrapper: Wrapper | None = None
        self.lifespan_function: Lifespan | None = None
        self.handler_table = HandlerTable(name, topics)  # internal
        self.dead_callback: DeadCallback | None = None
        self.schedules: list[Schedule] = []
        self.stated_types: set[str] = set()  # internal: those passed to `task` or `periodic` as ``type``
        self.copies: list[KeptCopy] = []  # internal
        if scoped := scoped_of(database):
            request_commits.follow(scoped)

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics that it lists, or else those of its declarations and kept copies. A queue is ``queue/mail``."""
        return self.handler_table.topics

    @property
    def longest_timeout_seconds(self) -> float:
        """The longest timeout of a handler or the `on_dead` callback, or 0 if none is set."""
        return max((function.timeout_seconds or 0.0 for function in self._functions), default=0.0)

    @property
    def _functions(self) -> list[Registered | DeadCallback]:
        return [*self.handler_table.entries.values(), *([self.dead_callback] if self.dead_callback else [])]

    @property
    def transactional_functions(self) -> list[Registered | DeadCallback]:
        """The handlers that run in a transaction, and the `on_dead` callback."""
        return [each for each in self._functions if isinstance(each, DeadCallback) or each.transactional]

    @property
    def application_functions(self) -> list[Registered | DeadCallback]:
        """The `transactional_functions` that are the application's code, which those of kept copies are not."""
        return [each for each in self.transactional_functions if isinstance(each, DeadCallback) or not each.copy]

    @property
    def observes_dead_letters(self) -> bool:
        """Whether only a worker may store a dead letter, because the consumer writes something with it."""
        return self.dead_callback is not None

    @property
    def has_catch_all(self) -> bool:
        """Whether a handler is registered for ``"*"``."""
        return CATCH_ALL in self.handler_table.handlers

    @property
    def types(self) -> list[str]:
        """The types that have a handler or are ignored."""
        return self.handler_table.types()

    @property
    def asynchronous(self) -> bool:
        """Whether any handler, or the `on_dead` callback, is async."""
        return any(function.asynchronous for function in self._functions)

    @property
    def is_transactional(self) -> bool:
        """Whether every handler runs in a transaction."""
        return all(handler.transactional for handler in self.handler_table.entries.values())

    @property
    def has_key_order(self) -> bool:
        """Whether any handler has `Order.KEY`."""
        return any(handler.order is Order.KEY for handler in self.handler_table.entries.values())

    def handler(self, type: str) -> Registered | None:
        """The handler of a type, which may be the catch-all handler, or None. Topics may differ in their handlers."""
        table = self.handler_table
        topics = table.handlers.get(type, [None])
        if None in topics:
            return table.find(None, type)
        return table.find(next(iter(topics)), type)

    def ignores(self, type: str) -> bool:
        """Whether events of the type are acknowledged without doing anything, unless a kept copy receives them.

        An ignored `EventType` counts, although it applies only to its own topic.
        """
        table = self.handler_table
        return type in table.ignored_types() or (table.ignores_others and type not in table.handlers)
