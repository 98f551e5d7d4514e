"""The backend for ``django.tasks``: enqueue calls, and read their results."""

from __future__ import annotations

import inspect
import json
import uuid
from contextlib import nullcontext
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core import checks
from django.db import connections, transaction
from django.utils import timezone

from consumer.django import configuration
from consumer.django.framework import (
    BaseTaskBackend,
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    normalize_json,
    signals,
)
from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES, Job, Priority
from outbox.envelope.lower_bound import is_oversized
from outbox.errors import InvalidEvent, OutboxError, SchemaError
from outbox.writer import record

if TYPE_CHECKING:
    from consumer.handlers import Consumer


class TaskBackend(BaseTaskBackend):
    """Records each call as a job, in the caller's transaction if there is one.

    Its ``OPTIONS`` are ``TRANSACTION``, which is required; ``RETRY``, a dictionary of the arguments of
    `consumer.Retry`; ``TIMEOUT_SECONDS``; and ``TASKS``, which overrides those three for the tasks whose import paths
    are its keys.
    """

    supports_async_task = supports_defer = supports_get_result = supports_priority = True

    def enqueue(self, task: Task[Any, Any], args: Any, kwargs: Any) -> TaskResult[Any, Any]:
        # Tasks may be declared before the models are loaded.
        from consumer.django.models import TaskCall
        from consumer.django.new_calls import insert_call
        from consumer.django.results import declared_task, task_result

        self.validate_task(task)
        if task.func.__module__ == "__main__" or declared_task(task.module_path).func is not task.func:
            raise InvalidTask(f"A worker cannot import {task.module_path}; declare the task in an importable module.")
        _check_arguments(task, args, kwargs)
        _refuse_oversized(args, kwargs)
        arguments = {"args": normalize_json(args), "kwargs": normalize_json(kwargs)}
        run_at = task.run_after and _as_aware(task.run_after)
        priority: Priority = "high" if task.priority > 0 else "low" if task.priority < 0 else "normal"
        job = Job(queue=task.queue_name, type=task.module_path, payload=arguments, run_at=run_at, priority=priority)
        call = TaskCall(
            id=job.id,
            path=task.module_path,
            backend=self.alias,
            queue_name=task.queue_name,
            priority=task.priority,
            run_after=task.run_after,
            arguments=json.dumps(arguments),
            enqueued_at=timezone.now(),
        )
        connection = connections[configuration.database()]
        with nullcontext() if connection.in_atomic_block else transaction.atomic(connection.alias):
            try:
                record(connection, job)
            except SchemaError as error:
                error.add_note("In a Django project, run: manage.py migrate")
                raise
            insert_call(connection, call)
        result = task_result(task, call, [])
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult[Any, Any]:
        from consumer.django.results import find_call, read_result

        try:
            call = find_call(uuid.UUID(str(result_id)))
        except ValueError:
            call = None
        if call is None:
            raise TaskResultDoesNotExist(result_id)
        return read_result(call)

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        if not apps.is_installed("consumer.django"):
            return [
                checks.Error("TaskBackend requires 'consumer.django' in INSTALLED_APPS.", id="outbox_consumer.E004")
            ]
        from consumer.django.options import check_paths

        try:
            self.queue_consumers()
            check_paths(self.options)
        except OutboxError as error:
            return [checks.Error(f"TASKS[{self.alias!r}]: {error}", id="outbox_consumer.E005")]
        # Only a warning: another alias, such as one without a pooler, may migrate the same database.
        if (alias := configuration.database()) in connections and not configuration.has_result_tables(alias):
            message = f"DATABASE_ROUTERS keep the tables of the app 'outbox_consumer' out of the database {alias!r}."
            hint = "Allow them there, or set OUTBOX['DATABASE'] to the alias that has them."
            return [checks.Warning(message, hint, id="outbox_consumer.W002")]
        return []

    def queue_consumers(self) -> list[Consumer]:
        """Create a consumer for each queue, so that a slow queue does not delay the others. Internal."""
        from consumer.django.execution import queue_consumers

        return queue_consumers(self.queues, self.options)


def _refuse_oversized(args: Any, kwargs: Any) -> None:
    """Refuse early what the writer would refuse. ``normalize_json`` copies a shared value for each reference to it."""
    if is_oversized([args, kwargs], DEFAULT_MAX_PAYLOAD_BYTES):
        rule = f"has more than the limit of {DEFAULT_MAX_PAYLOAD_BYTES} bytes; store the data and pass its ID"
        raise InvalidEvent("payload", rule)


def _as_aware(time: datetime) -> datetime:
    """Add the local offset to a naive time, which Django uses without ``USE_TZ``."""
    if timezone.is_aware(time):
        return time
    margin = timedelta(days=2)  # `astimezone` also converts the adjacent days, which must exist
    nearest = min(max(time, datetime.min + margin), datetime.max - margin)
    return nearest.astimezone() + (time - nearest)


def _check_arguments(task: Task[Any, Any], args: Any, kwargs: Any) -> None:
    """Raise TypeError for a call that would fail on every attempt."""
    context = [None] if task.takes_context else []
    try:
        inspect.signature(task.func, follow_wrapped=False).bind(*context, *args, **kwargs)  # a decorator may add some
    except TypeError as error:
        raise TypeError(f"{task.module_path}: {error}") from None
