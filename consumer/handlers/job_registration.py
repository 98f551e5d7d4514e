"""Add a task or a schedule to a consumer of queues. `Consumer` documents the arguments."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta, tzinfo
from typing import Any

from consumer.handlers.decorator_types import F, PeriodicFunction
from consumer.handlers.definition import Definition
from consumer.handlers.options import Retry
from consumer.handlers.registration import handler_decorator
from consumer.handlers.signatures import accepting_job
from consumer.handlers.tasks import P, R, Task
from consumer.handlers.validation import check_job_type, check_method, check_own_queue, check_transaction, check_type
from consumer.schedules import Schedule, parse_rule
from outbox.envelope import QUEUE_PREFIX
from outbox.errors import SettingsError


def job_decorator(
    consumer: Definition,
    type: str,
    *,
    retry: Retry | None,
    timeout_seconds: float | None,
    raw: bool,
    transaction: bool | None,
) -> Callable[[F], F]:
    check_transaction(consumer.name, transaction)
    return handler_decorator(consumer, "job", type, retry, timeout_seconds, raw=raw, transaction=transaction)


def task_decorator(
    consumer: Definition,
    *,
    type: str | None,
    queue: str | None,
    retry: Retry | None,
    timeout_seconds: float | None,
    transaction: bool | None,
    check_arguments: bool,
) -> Callable[[Callable[P, R]], Task[P, R]]:
    check_method(consumer.name, "task", has_queues=consumer.has_queues)
    check_transaction(consumer.name, transaction)
    queue = check_own_queue(consumer.name, queue, consumer.topics)
    in_transaction = consumer.database is not None if transaction is None else transaction

    def register(function: Callable[P, R]) -> Task[P, R]:
        name = check_job_type(consumer.name, "task", function, type)
        _check_unscheduled(consumer, name, "put @periodic above @task")
        try:
            task = Task(function, consumer, queue, name, check_arguments=check_arguments)
        except SettingsError as error:
            raise SettingsError(f"consumer {consumer.name}: task {name}: {error}") from error.__cause__
        add = handler_decorator(
            consumer, "job", name, retry, timeout_seconds, transaction=in_transaction, payload=task.arguments
        )
        add(task.handler)
        if type is not None:
            consumer.stated_types.add(type)
        return task

    return register


def periodic_decorator(
    consumer: Definition,
    *,
    cron: str | None,
    timezone: str | tzinfo | None,
    every: timedelta | None,
    catch_up: bool,
    type: str | None,
    queue: str | None,
    retry: Retry | None,
    timeout_seconds: float | None,
    raw: bool,
    transaction: bool | None,
) -> Callable[[PeriodicFunction], PeriodicFunction]:
    check_method(consumer.name, "periodic", has_queues=consumer.has_queues)
    try:
        rule = parse_rule(cron, every, timezone)
    except SettingsError as error:
        raise SettingsError(f"consumer {consumer.name}: periodic {error}") from None
    own_queue = check_own_queue(consumer.name, queue, consumer.topics)
    has_options = raw or any(option is not None for option in (queue, retry, timeout_seconds, transaction))
    if transaction is None and consumer.database is not None:
        transaction = True

    def register(function: PeriodicFunction) -> PeriodicFunction:
        task = function if isinstance(function, Task) else None
        name = check_job_type(consumer.name, "periodic", function, task.type if task and type is None else type)
        _check_unscheduled(consumer, name, "give each schedule its own type=…")
        if task:
            _share_handler(consumer, task, name, has_options=has_options)
        else:
            add = job_decorator(
                consumer, name, retry=retry, timeout_seconds=timeout_seconds, raw=raw, transaction=transaction
            )
            add(accepting_job(function))
        consumer.schedules.append(Schedule(name, QUEUE_PREFIX + (task.queue if task else own_queue), rule, catch_up))
        if type is not None:
            consumer.stated_types.add(type)
        return function

    return register


def _check_unscheduled(consumer: Definition, type: str, remedy: str) -> None:
    if any(schedule.type == type for schedule in consumer.schedules):
        raise SettingsError(f"consumer {consumer.name}: {type!r} already has a schedule: {remedy}")


def _share_handler(consumer: Definition, task: Task[..., Any], type: str, *, has_options: bool) -> None:
    """Let a task's handler run the jobs of the schedule `type`, which pass no arguments."""
    handler = consumer.handler(task.type)
    if handler is None or QUEUE_PREFIX + task.queue not in consumer.topics:
        raise SettingsError(f"consumer {consumer.name}: task {task.type} belongs to another consumer")
    if has_options:
        raise SettingsError(f"consumer {consumer.name}: periodic has the options of task {task.type}: set them there")
    try:
        task.job()
    except TypeError as error:
        raise SettingsError(f"consumer {consumer.name}: periodic passes no arguments to {error}") from None
    if type != task.type:
        check_type(consumer.name, type)
        consumer.handler_table.add(type, handler, consumer.wrapper, transaction=handler.transactional)
