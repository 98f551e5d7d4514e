"""The parts of every handler call, with or without a transaction: containment, the wrapper and the result."""

from __future__ import annotations

import contextvars
import inspect
import os
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, contextmanager
from dataclasses import FrozenInstanceError, is_dataclass
from typing import Any

import sqlalchemy
from psycopg import sql

from consumer.handlers import Consumer, Execute
from consumer.handlers.enqueueing import running_loop
from consumer.handlers.table import Wrapper
from consumer.processing.aio.calls import copy_decimal_context
from consumer.processing.django_support import requests as django_requests
from consumer.processing.failures.errors import brief
from consumer.processing.outcomes import NO_RESULT, JobResult
from outbox.envelope import Event, encode_json
from outbox.envelope.events import is_recorded
from outbox.envelope.lower_bound import is_oversized
from outbox.errors import HandlerMisuse, SettingsError

_MAX_RESULT_BYTES = 64 << 10
#: Context variables in which Flask and Django keep sessions and cache clients, which threads must not share.
_THREAD_BOUND = ("flask.", "werkzeug.", "asgiref.")


class Contained:
    """Turns whatever user code raises, except KeyboardInterrupt, into an ordinary exception.

    Contexts around user code are classes: `contextlib.contextmanager` fails on exceptions that are frozen dataclasses.

    Args:
        keyboard_interrupt: Convert that too. Outside the main thread, it does not come from a signal.
    """

    def __init__(self, *, keyboard_interrupt: bool = False) -> None:
        self._allowed = Exception if keyboard_interrupt else (Exception, KeyboardInterrupt)

    def __enter__(self) -> None:
        self._process = os.getpid()

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if self._process != os.getpid():  # a child forked by the handler must not use its parent's connections
            code = error.code if isinstance(error, SystemExit) else error
            os._exit(code if isinstance(code, int) else int(code is not None))
        if not (error is None or isinstance(error, self._allowed)):
            raise HandlerMisuse(f"the handler raised {type(error).__name__}, which would end the process") from error


class Wrapped:
    """The consumer's ``around`` wrapper for one call. It may replace the handler's exception, but not suppress it."""

    def __init__(self, wrapper: Wrapper, argument: object, session: object) -> None:
        self._wrapper = wrapper
        self._arguments = (argument, session)

    def __enter__(self) -> None:
        value = self._wrapper(*self._arguments)
        manager = contextmanager(lambda: value)() if inspect.isgenerator(value) else value
        if not isinstance(manager, AbstractContextManager):
            raise HandlerMisuse(
                f"the around wrapper returned a {type(value).__name__}: it must yield once, or return a context manager"
            )
        self._manager: AbstractContextManager[object] = manager
        manager.__enter__()

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        try:
            self._manager.__exit__(kind, error, trace)
        except FrozenInstanceError:
            if not is_dataclass(error):  # see `Contained`
                raise


def own_context() -> contextvars.Context:
    """Return a copy of the current context for one call, so that the variables it sets cannot reach the next."""
    if django_requests.is_configured():
        django_requests.create_caches()
    context = contextvars.copy_context()
    context.run(copy_decimal_context)
    return context


def thread_context(parent: contextvars.Context) -> contextvars.Context:
    """Return the context of a thread that runs handlers, so that they see what the application set at import."""
    context = contextvars.Context()
    for variable, value in parent.items():
        if not variable.name.startswith(_THREAD_BOUND):
            context.run(variable.set, value)
    return context


def result_of(returned: object, *, is_job: bool) -> JobResult:
    """Convert a handler's return value. Only that of a job is stored."""
    if returned is None:
        return NO_RESULT
    refuse_unrecorded(returned)
    return _encode_result(returned) if is_job else NO_RESULT


def refuse_unrecorded(returned: object) -> None:
    """Reject a returned event that nothing has recorded. Service functions often record an event and return it."""
    values: Iterable[Any] = returned if isinstance(returned, (list, tuple)) else [returned]
    for value in values:
        if issubclass(type(value), Event) and not is_recorded(value):  # `isinstance` would evaluate a lazy object
            raise HandlerMisuse(
                f"the handler returned the event or job {value.type} without recording it, and a return value is not "
                "published: call outbox.record(session, event) in the handler"
            )


def _encode_result(result: object) -> JobResult:
    """Encode a job's result. A result that cannot be stored does not fail the job, whose work is done."""
    try:
        if is_oversized(result, _MAX_RESULT_BYTES):
            return JobResult(note=f"the result was not stored: it has more than {_MAX_RESULT_BYTES:,} bytes of JSON")
        encoded = encode_json(result, "result")
    except Exception as error:
        return JobResult(note=f"the result was not stored: {brief(error)}")
    if len(encoded) > _MAX_RESULT_BYTES:
        note = f"the result was not stored: {len(encoded):,} bytes of JSON, more than {_MAX_RESULT_BYTES:,}"
        return JobResult(note=note)
    return JobResult(encoded)


def refuse_unexecuted(result: object) -> None:
    """Reject a returned statement, coroutine or generator: the event would count as applied without its effect."""
    first = next(iter(result), None) if isinstance(result, tuple | list) else result
    if isinstance(first, sqlalchemy.Executable | sql.Composable):
        raise HandlerMisuse(
            "the handler returned a statement without executing it: execute it, or return "
            "consumer.Execute(statement, parameters)"
        )
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
    elif not inspect.isawaitable(result) and not inspect.isasyncgen(result):
        return
    raise HandlerMisuse(
        f"the handler returned a {type(result).__name__}, which is never run: register an `async def` function "
        "directly; generators cannot be handlers"
    )


def execute(last: Execute, target: Any) -> None:
    """Execute a handler's returned statement on its Session or connection."""
    if last.parameters is None:
        target.execute(last.statement)
    else:
        target.execute(last.statement, last.parameters)


def check_thread(consumer: Consumer) -> None:
    """Raise SettingsError if the consumer has async handlers and this thread already runs an event loop."""
    if consumer.asynchronous and running_loop():
        raise SettingsError(
            f"consumer {consumer.name} has async handlers, and waiting for them would block this thread's "
            "event loop; run the worker in another thread: await asyncio.to_thread(worker.run)"
        )


def call_each(steps: Iterable[Callable[[], object]]) -> list[Exception]:
    """Call the steps that follow a transaction, and return their errors."""
    errors = []
    for step in steps:
        try:
            with Contained():
                step()
        except Exception as error:
            errors.append(error)
    return errors
