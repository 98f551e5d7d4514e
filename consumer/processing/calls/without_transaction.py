"""Call a job handler that takes no session. It holds none of the consumer's connections while it runs."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from functools import partial
from typing import Any, cast

from consumer.handlers import Execute, Registered
from consumer.processing.aio.calls import AsyncCall
from consumer.processing.calls.wrapper import Contained, Wrapped, own_context, refuse_unexecuted, result_of
from consumer.processing.containment import timeouts
from consumer.processing.django_support import requests as django_requests
from consumer.processing.outcomes import NO_RESULT, JobResult
from outbox.envelope import Envelope
from outbox.errors import HandlerMisuse


def call_without_transaction(handler: Registered, event: Envelope, overdue: Callable[[], object]) -> JobResult:
    """Call a synchronous handler in this thread.

    Args:
        overdue: Called from another thread if the handler has timed out and cannot be interrupted.

    Raises:
        HandlerTimeout: The handler exceeded its timeout.
        HandlerMisuse: It returned work that would never run, or tried to exit the process.
        Exception: Anything that the handler or the wrapper raised.
    """

    def call() -> JobResult:
        around = Wrapped(handler.around, event, None) if handler.around else nullcontext()
        with around, Contained():
            work = partial(handler.function, event)
            return _result(timeouts.within(handler.timeout_seconds, work, None, overdue))

    with Contained():
        django_requests.reset_queries()
        request = django_requests.RequestCycle() if django_requests.is_configured() else nullcontext()
        with request:
            return own_context().run(call)


async def call_without_transaction_async(
    handler: Registered, event: Envelope, overdue: Callable[[], object]
) -> JobResult:
    """The equivalent of `call_without_transaction` for an async handler.

    Await it on the handlers' event loop, in a task of its own: the task isolates context variables, and a timeout
    cancels it. Any other cancellation raises HandlerMisuse.
    """
    with Contained(keyboard_interrupt=True):
        if django_requests.is_configured():
            return await django_requests.as_async_request(partial(_call_async, handler, event, overdue))
        return await _call_async(handler, event, overdue)


async def _call_async(handler: Registered, event: Envelope, overdue: Callable[[], object]) -> JobResult:
    around = Wrapped(handler.around, event, None) if handler.around else nullcontext()
    with around, Contained():
        work = cast(Coroutine[Any, Any, object], handler.function(event))
        return _result(await AsyncCall(handler.timeout_seconds, overdue).run(work))


def _result(result: object) -> JobResult:
    if result is None:
        return NO_RESULT
    if isinstance(result, Execute):
        raise HandlerMisuse("the handler returned an Execute but has no transaction: declare it as (job, session)")
    refuse_unexecuted(result)
    return result_of(result, is_job=True)
