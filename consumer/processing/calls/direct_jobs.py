"""Jobs whose handler takes no session: check the ledger, call the handler without a connection, record the outcome.

Nothing is written before the call, so a crash before the outcome commits runs the job again (at least once).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from consumer.handlers import Consumer
from consumer.processing.aio.event_loop import run_on_loop
from consumer.processing.calls.without_transaction import call_without_transaction, call_without_transaction_async
from consumer.processing.failures import errors
from consumer.processing.failures.policy import cause_of
from consumer.processing.outcomes import CALLED, Item
from outbox import clock
from outbox.envelope.context import RestoredContext
from outbox.telemetry.sentry import new_error_scope
from outbox.telemetry.tracing import HandlerSpan, is_traced

#: Called with the items of a handler call when it starts, and with none when it is over.
CallListener = Callable[[Sequence[Item]], None]


class DirectCaller:
    """Calls handlers that take no session, and marks each item as CALLED or FAILED. Thread-safe.

    A call raises DatabaseUnavailable if `admit` does.

    Args:
        overdue: Called from another thread with the item of a handler that cannot be interrupted.
        request: Returns the application's context for a call.
        admit: Returns whether to call an item that `Item.needs_admission`. If not, it is recorded as a duplicate.
    """

    def __init__(
        self,
        consumer: Consumer,
        overdue: Callable[[Sequence[Item]], None],
        request: Callable[[], AbstractContextManager[object]],
        admit: Callable[[Item], bool],
    ) -> None:
        self._consumer = consumer
        self._overdue = overdue
        self._request = request
        self._admit = admit

    def call(self, item: Item, listener: CallListener) -> None:
        """Call the handler and wait for it."""
        assert item.handler is not None
        assert item.event is not None
        if item.handler.asynchronous:
            run_on_loop(self.call_async(item, listener))
            return
        if item.needs_admission and not self._admit(item):
            item.advance(CALLED)
            return
        item.error_scope = new_error_scope()
        listener([item])
        started = clock.monotonic()
        try:
            with item.error_scope(), self._span(item), RestoredContext(item.event.headers), self._request():
                item.result = call_without_transaction(item.handler, item.event, partial(self._overdue, [item]))
        except Exception as error:
            item.fail(error, cause_of(item, error))
        else:
            item.advance(CALLED)
        finally:
            item.seconds += clock.monotonic() - started
            listener(())

    async def call_async(self, item: Item, listener: CallListener) -> None:
        """Call an async handler. Runs on the handlers' event loop."""
        assert item.handler is not None
        assert item.event is not None
        if item.needs_admission and not await asyncio.to_thread(self._admit, item):
            item.advance(CALLED)
            return
        item.error_scope = new_error_scope()
        listener([item])
        started = clock.monotonic()
        try:
            with item.error_scope(), self._span(item), RestoredContext(item.event.headers), self._request():
                overdue = partial(self._overdue, [item])
                item.result = await call_without_transaction_async(item.handler, item.event, overdue)
        except Exception as error:
            item.fail(error, cause_of(item, error))
        else:
            item.advance(CALLED)
        finally:
            item.seconds += clock.monotonic() - started
            listener(())

    def _span(self, item: Item) -> AbstractContextManager[None]:
        if item.event and is_traced():
            return HandlerSpan(self._consumer.name, [item.event], errors.for_span)
        return nullcontext()
