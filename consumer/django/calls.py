"""One call of a task in a worker: load it, run it, and record its attempts and its outcome.

The worker executes the statements; see `consumer.processing.django_support.journal`. They use the primary keys
and the index of ``call_id``.

Invariants:

* An attempt is identified by its call and start time. A start that no call of the task follows is deleted again.
* A call's outcome commits with its job's ledger row.
"""

from __future__ import annotations

import asyncio
import contextvars
import json
import logging
import os
import socket
import uuid
from collections.abc import Sequence
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

from asgiref.sync import async_to_sync
from django.conf import settings
from django.utils import timezone

from consumer.django.framework import Task, TaskContext, has_finished_receivers, normalize_json, signals
from consumer.django.models import TaskAttempt, TaskCall
from consumer.django.results import task_result
from consumer.handlers import Registered
from consumer.ledger import Connection
from consumer.ledger.encodings import escape_for_server
from consumer.ledger.processed import Insert
from consumer.ledger.statements import PAYLOAD, execute, uuid_array
from consumer.processing.aio.event_loop import with_own_loop
from consumer.processing.django_support.requests import RequestCycle
from consumer.processing.gateway import Gateway
from consumer.processing.outcomes import APPLIED, DEAD, DUPLICATE, Item, Outcome
from outbox.envelope import Envelope
from outbox.errors import HandlerTimeout, OutboxError, Reject
from outbox.text.exceptions import SafeError, trim_traceback

for _name in ("django.tasks", "django_tasks"):  # Django, or the backport, also logs each failed task
    logging.getLogger(_name).addFilter(trim_traceback)

_ADD = """
    INSERT INTO outbox_consumer_taskattempt (call_id, started_at, worker)
    VALUES (%(call_id)s, %(started_at)s, %(worker)s)
"""
#: Its commit does not wait for the disk, because that of the outcome flushes it.
_START = _ADD + " RETURNING set_config('synchronous_commit', 'off', true)"
_UNDO_START = "DELETE FROM outbox_consumer_taskattempt WHERE call_id = %(call_id)s AND started_at = %(started_at)s"
_ERROR = """
    UPDATE outbox_consumer_taskattempt SET error_class = %(error_class)s, traceback = %(traceback)s
    WHERE call_id = %(call_id)s AND started_at = %(started_at)s
"""
_SUCCEEDED = """
    UPDATE outbox_consumer_taskcall SET finished_at = %(finished_at)s, return_value = %(payload)s
    WHERE id = %(call_id)s
"""
#: Without a payload, the statement can share a round trip with COMMIT on Django's connection.
_RETURNED_NONE = """
    UPDATE outbox_consumer_taskcall SET finished_at = %(finished_at)s, return_value = 'null' WHERE id = %(call_id)s
"""
_FAILED = """
    UPDATE outbox_consumer_taskcall SET finished_at = %(finished_at)s,
        failed_after = (SELECT count(*) FROM outbox_consumer_taskattempt WHERE call_id = %(call_id)s)
    WHERE id = %(call_id)s
"""


def read_calls(connection: Connection, ids: Sequence[uuid.UUID]) -> dict[uuid.UUID, tuple[TaskCall, list[TaskAttempt]]]:
    """Return the calls and their attempts. Unlike the ORM, this needs no new connection for each fetch."""
    statement = """
        SELECT c.id, path, backend, queue_name, priority,
               run_after AT TIME ZONE 'UTC',  -- in the session's time zone, it can be outside the years 1 to 9999
               arguments, enqueued_at, finished_at, a.id, c.id, worker, started_at, error_class, traceback
        FROM outbox_consumer_taskcall c LEFT JOIN outbox_consumer_taskattempt a ON call_id = c.id
        WHERE c.id = ANY (%s::uuid[]) ORDER BY a.id
    """
    calls: dict[uuid.UUID, tuple[TaskCall, list[TaskAttempt]]] = {}
    for row in execute(connection, statement, [uuid_array(ids)], binary=True):
        values = [_as_in_orm(value) if isinstance(value, datetime) else value for value in row]
        _, attempts = calls.setdefault(row[0], (TaskCall(*values[:9]), []))
        if row[9] is not None:
            attempts.append(TaskAttempt(*values[9:]))
    return calls


class Call:
    """The `consumer.processing.outcomes.Entry` of a task's job. Its method `run` is the job's handler.

    Attributes:
        task: None if this process cannot import it.
    """

    def __init__(
        self,
        item: Item,
        row: TaskCall,
        attempts: list[TaskAttempt],
        task: Task[Any, Any] | None,
        options: Registered,
        gateway: Gateway,
        encoding: str,
    ) -> None:
        self.has_receivers = has_finished_receivers()
        self.task = task
        self._row = row
        self._attempts = attempts
        self._options = options
        self._gateway = gateway
        self._encoding = encoding
        self._is_duplicate = row.finished_at is not None and not item.leased_retry  # unless it was requeued
        self._next: TaskAttempt | None = None  # recorded by `start`, until the task is called
        self._own: list[TaskAttempt] = []  # the attempts in which this object has called the task
        self._error: BaseException | None = None  # of the last of those
        self._return_value = "null"
        self._context = contextvars.Context()
        self._is_announced = False

    def start(self) -> list[Insert]:
        statements = [*self._errors(self._own), *self._undo_start()]  # an earlier start may have lost only its reply
        attempt = self._next = _new_attempt()
        return [] if self._is_duplicate else [*statements, (_START, self._values(attempt))]

    def run(self, _job: Envelope) -> None:
        """Call the task as Django's immediate backend does, with the arguments from PostgreSQL and not the job's."""
        self._error = None
        if not self._options.transactional:
            self._gateway.query(lambda connection: _execute(connection, self.start()))
        assert self.task is not None
        assert self._next is not None
        attempt, self._next = self._next, None
        self._attempts.append(attempt)
        self._own.append(attempt)
        try:
            value = self._call(self.task, self._options.timeout_seconds)
        except BaseException as error:
            self._fail(attempt, error)
            raise
        finally:
            self._context = contextvars.copy_context()
        try:
            self._return_value = json.dumps(normalize_json(value))
        except (TypeError, ValueError) as error:  # a retry would only repeat the task's external effects
            self._fail(attempt, error)
            raise Reject(f"the task's return value is not JSON: {error}") from error

    def end(self, item: Item, outcome: Outcome) -> list[Insert]:
        if outcome is DUPLICATE:
            return []
        error = item.failure.error if item.failure else None
        if error and self._own and (self._own[-1].error_class is None or isinstance(error, HandlerTimeout)):
            self._fail(self._own[-1], error)  # the task returned, or was interrupted
        statements = self._errors(self._own)
        self._row.finished_at = timezone.now()
        finished = {"call_id": str(self._row.id), "finished_at": _text(self._row.finished_at)}
        if outcome is APPLIED and self._return_value == "null":
            statements.append((_RETURNED_NONE, finished))
        elif outcome is APPLIED:
            statements.append((_SUCCEEDED, finished | {PAYLOAD: self._return_value}))
        elif outcome is DEAD:
            statements += [*self._explain(item), (_FAILED, finished)]
        return statements

    def announce(self, item: Item) -> None:
        if self._next:  # the job is a duplicate, another worker has it, or this one has stopped before it
            self._gateway.query(_execute, self._undo_start())
            self._next = None
        if self._is_announced or self.task is None or item.outcome not in (APPLIED, DEAD):
            return
        self._is_announced = True
        if item.outcome is APPLIED:
            self._row.return_value = self._return_value
        else:
            self._row.failed_after = len(self._attempts)
        # After a task's transaction, the worker ends the request.
        with RequestCycle() if item.is_direct else nullcontext():
            self._context.run(
                self._send_finished, self.task, _dead_letter_error(item) if item.outcome is DEAD else None
            )

    def _send_finished(self, task: Task[Any, Any], error: BaseException | None) -> None:
        result = task_result(task, self._row, self._attempts)
        send = partial(signals.task_finished.send, type(task.get_backend()), task_result=result)
        if error is None:
            send()
            return
        try:
            raise self._error or error
        except BaseException:  # receivers, including Django's own, read sys.exc_info()
            send()

    def _call(self, task: Task[Any, Any], timeout_seconds: float | None) -> object:
        result = task_result(task, self._row, self._attempts)
        signals.task_started.send(type(task.get_backend()), task_result=result)
        args = [TaskContext(task_result=result), *result.args] if task.takes_context else result.args
        if timeout_seconds is None or not iscoroutinefunction(task.func):
            return task.call(*args, **result.kwargs)

        async def call() -> object:  # the worker's timeout interrupts this thread, which only waits for the loop
            async with asyncio.timeout(timeout_seconds):
                return await with_own_loop(task.acall(*args, **result.kwargs))

        return async_to_sync(call, force_new_loop=True)()

    def _fail(self, attempt: TaskAttempt, error: BaseException) -> None:
        self._error = error
        attempt.error_class = escape_for_server(self._encoding, f"{type(error).__module__}.{type(error).__qualname__}")
        attempt.traceback = escape_for_server(self._encoding, SafeError(error).traceback() + "\n")

    def _explain(self, item: Item) -> list[Insert]:
        """Give a dead call an error if it has none, because its process died or it never started."""
        if not self._attempts:
            self._attempts.append(_new_attempt())
        last = self._attempts[-1]
        if last.error_class is None:
            self._fail(last, _dead_letter_error(item))
        is_stored = last.pk is not None or any(last is each for each in self._own)
        return [*([] if is_stored else [(_ADD, self._values(last))]), *self._errors([last])]

    def _undo_start(self) -> list[Insert]:
        return [(_UNDO_START, self._values(self._next))] if self._next else []

    def _errors(self, attempts: Sequence[TaskAttempt]) -> list[Insert]:
        return [
            (_ERROR, self._values(each) | {"error_class": each.error_class, "traceback": each.traceback or ""})
            for each in attempts
            if each.error_class
        ]

    def _values(self, attempt: TaskAttempt) -> dict[str, str]:
        return {"call_id": str(self._row.id), "started_at": _text(attempt.started_at), "worker": attempt.worker}


def _dead_letter_error(item: Item) -> OutboxError:
    assert item.dead_letter is not None
    return OutboxError(item.dead_letter.error)


def _new_attempt() -> TaskAttempt:
    return TaskAttempt(worker=f"{socket.gethostname()}-{os.getpid()}", started_at=timezone.now())


def _text(time: datetime) -> str:
    return time.astimezone(UTC).isoformat()  # without USE_TZ, it is naive local time


def _as_in_orm(time: datetime) -> datetime:
    time = time.replace(tzinfo=time.tzinfo or UTC)
    return time.astimezone(UTC) if settings.USE_TZ else time.astimezone().replace(tzinfo=None)


def _execute(connection: Connection, statements: Sequence[Insert]) -> None:
    for statement in statements:
        execute(connection, *statement)
