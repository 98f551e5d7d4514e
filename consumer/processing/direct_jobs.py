"""Jobs whose handler takes no session: check the ledger, call the handler without a connection, record the outcome.

Nothing is written before the call, so a crash before the outcome commits runs the job again (at least once).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

import psycopg

from consumer.handlers import Consumer
from consumer.processing import errors
from consumer.processing.event_loop import handler_loop
from consumer.processing.joined.transactions import JoinedTransactions
from consumer.processing.outcomes import CALLED, DUPLICATE, Item, cause_of
from consumer.processing.transactions import Transactions
from consumer.processing.without_transaction import call_without_transaction, call_without_transaction_async
from outbox.telemetry.tracing import HandlerSpan, is_traced

#: Called with the items of a handler call when it starts, and with none when it is over.
CallListener = Callable[[Sequence[Item]], None]


def skip_duplicates(items: Sequence[Item], transactions: Transactions | JoinedTransactions) -> None:
    """Give the outcome DUPLICATE to each job that the ledger shows as finished, cancelled or scheduled elsewhere.

    Raises:
        DatabaseUnavailable: PostgreSQL failed.
    """
    ids = {item: item.event.id for item in items if item.event}
    try:
        stored = transactions.barrier(list(ids.values()))  # a row that it finds is then durable
    except psycopg.Error as error:
        transactions.disconnect()
        raise errors.unavailable(error) from error
    finally:
        transactions.close()
    for item, event_id in ids.items():
        outcome = stored.get(event_id)
        if outcome and not (item.leased_retry and outcome == "waiting"):
            item.outcome, item.ledger_outcome = DUPLICATE, outcome


class DirectCaller:
    """Calls such handlers, and leaves each item CALLED or FAILED. Thread-safe.

    Args:
        overdue: Called from another thread with the item of a handler that cannot be interrupted.
        request: Returns the application's context for a call.
    """

    def __init__(
        self,
        consumer: Consumer,
        overdue: Callable[[Sequence[Item]], None],
        request: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self._consumer, self._overdue, self._request = consumer, overdue, request

    def call(self, item: Item, listener: CallListener) -> None:
        """Call the handler and wait for it."""
        assert item.handler is not None
        assert item.event is not None
        if item.handler.asynchronous:
            asyncio.run_coroutine_threadsafe(self.call_async(item, listener), handler_loop()).result()
            return
        listener([item])
        try:
            with self._span(item), self._request():
                item.result = call_without_transaction(item.handler, item.event, partial(self._overdue, [item]))
        except Exception as error:
            item.fail(error, cause_of(error, item.handler.retry.retry_on))
        else:
            item.advance(CALLED)
        finally:
            listener(())

    async def call_async(self, item: Item, listener: CallListener) -> None:
        """Call an async handler. Runs on the handlers' event loop."""
        assert item.handler is not None
        assert item.event is not None
        listener([item])
        try:
            with self._span(item), self._request():
                overdue = partial(self._overdue, [item])
                item.result = await call_without_transaction_async(item.handler, item.event, overdue)
        except Exception as error:
            item.fail(error, cause_of(error, item.handler.retry.retry_on))
        else:
            item.advance(CALLED)
        finally:
            listener(())

    def _span(self, item: Item) -> AbstractContextManager[None]:
        if item.event and is_traced():
            return HandlerSpan(self._consumer.name, [item.event], errors.for_span)
        return nullcontext()
