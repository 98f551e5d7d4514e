"""Build the ``TaskResult`` of a `TaskCall`.

Workers write these tables with SQL, which a query cache does not notice. They are therefore read with SQL too.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, TypeVar

from django.db import connections
from django.utils.module_loading import import_string

from consumer.django import configuration
from consumer.django.framework import InvalidTask, Task, TaskError, TaskResult, TaskResultStatus
from consumer.django.models import TaskAttempt, TaskCall
from outbox.settings.application import configured_schema

_Row = TypeVar("_Row", TaskCall, TaskAttempt)

#: Followed by the queue's name.
CONSUMER_PREFIX = "tasks."


def declared_task(path: str) -> Task[Any, Any]:
    """Import a task.

    Raises:
        InvalidTask: The path names anything else.
    """
    task = import_string(path)
    if not isinstance(task, Task):
        raise InvalidTask(f"{path} is not a task; @task must be the function's outermost decorator.")
    return task


def find_call(call_id: uuid.UUID) -> TaskCall | None:
    calls = _select(TaskCall, "SELECT * FROM outbox_consumer_taskcall WHERE id = %s", call_id)
    return calls[0] if calls else None


def task_of(call: TaskCall) -> Task[Any, Any]:
    """Return the declared task, with the options of the call."""
    task = declared_task(call.path)
    names = "backend", "queue_name", "priority", "run_after"
    changes = {name: getattr(call, name) for name in names if getattr(call, name) != getattr(task, name)}
    return replace(task, **changes) if changes else task


def read_result(call: TaskCall) -> TaskResult[Any, Any]:
    """Return the current result. Django has no status for a cancelled job, so it counts as failed."""
    attempts = _select(TaskAttempt, "SELECT * FROM outbox_consumer_taskattempt WHERE call_id = %s ORDER BY id", call.id)
    result = task_result(task_of(call), call, attempts)
    if not result.is_finished and _is_cancelled(call):
        return replace(result, status=TaskResultStatus.FAILED)
    return result


def task_result(task: Task[Any, Any], call: TaskCall, attempts: Sequence[TaskAttempt]) -> TaskResult[Any, Any]:
    if call.return_value is not None:
        status = TaskResultStatus.SUCCESSFUL
    elif call.failed_after == len(attempts):  # a requeued call has later attempts
        status = TaskResultStatus.FAILED
    elif attempts and attempts[-1].error_class is None:
        status = TaskResultStatus.RUNNING
    else:
        status = TaskResultStatus.READY
    result: TaskResult[Any, Any] = TaskResult(
        task=task,
        id=str(call.id),
        status=status,
        enqueued_at=call.enqueued_at,
        started_at=attempts[0].started_at if attempts else None,
        last_attempted_at=attempts[-1].started_at if attempts else None,
        finished_at=call.finished_at if status in (TaskResultStatus.SUCCESSFUL, TaskResultStatus.FAILED) else None,
        backend=call.backend,
        errors=[
            TaskError(exception_class_path=attempt.error_class, traceback=attempt.traceback or "")
            for attempt in attempts
            if attempt.error_class
        ],
        worker_ids=[attempt.worker for attempt in attempts],
        **json.loads(call.arguments),
    )
    # Django's own backends also set this private field: the constructor does not accept it.
    object.__setattr__(result, "_return_value", json.loads(call.return_value or "null"))
    return result


def _select(model: type[_Row], statement: str, call_id: uuid.UUID) -> list[_Row]:
    # SQLite stores a UUID without hyphens, and PostgreSQL accepts that form.
    return list(model.objects.raw(statement, [call_id.hex], using=configuration.database()))


def _is_cancelled(call: TaskCall) -> bool:
    connection = connections[configuration.database()]
    if connection.vendor != "postgresql":
        return False
    ledger = f'"{configured_schema("CONSUMER_SCHEMA")}".processed_messages'
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT 1 FROM {ledger} WHERE consumer = %s AND event_id = %s AND outcome = 'cancelled'",  # noqa: S608 - checked
            [CONSUMER_PREFIX + call.queue_name, str(call.id)],
        )
        return cursor.fetchone() is not None
