"""Call a handler without a database: a job that has no transaction, or a handler whose session is a stand-in."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from consumer.handlers import Execute, Registered
from consumer.processing.aio.event_loop import run_on_loop
from consumer.processing.calls.without_transaction import call_without_transaction, call_without_transaction_async
from consumer.processing.calls.wrapper import execute
from consumer.processing.outcomes import NO_RESULT, JobResult
from consumer.processing.transactions import HookFailure
from outbox.envelope import Envelope


@dataclass(frozen=True, slots=True)
class DirectInvocation:
    """An `Invocation` that has nothing to commit."""

    handler: Registered
    escaped = False
    has_after_commit_hooks = False

    def call(self, events: Sequence[Envelope], overdue: Callable[[], object], *, is_job: bool = False) -> JobResult:
        argument: Any = list(events) if self.handler.batch else events[0]
        if self.handler.asynchronous:
            result = run_on_loop(call_without_transaction_async(self.handler, argument, overdue))
        else:
            result = call_without_transaction(self.handler, argument, overdue)
        return result if is_job else NO_RESULT

    def close(self, *, committed: bool | None) -> list[HookFailure]:
        return []


def with_stand_in(handler: Registered, stand_in: object) -> Registered:
    """Return a handler that takes only the event. The function and the wrapper receive `stand_in` as their session."""

    def finish(result: object) -> object:
        if not isinstance(result, Execute):
            return result
        execute(result, stand_in)
        return None

    def call(event: object) -> object:
        return finish(handler.call(event, stand_in))

    async def call_async(event: object) -> object:
        work: Any = handler.call(event, stand_in)
        return finish(await work)

    wrapper = handler.around
    around = wrapper and (lambda event, _: wrapper(event, stand_in))
    return replace(handler, function=call_async if handler.asynchronous else call, around=around)
