"""The consumers that run the tasks of ``django.tasks``."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from datetime import timedelta
from typing import Any

from django.db import transaction
from django.utils import timezone

from consumer.django import attempts, configuration
from consumer.django.framework import TaskContext, TaskResult, normalize_json, signals
from consumer.django.models import TaskAttempt, TaskCall
from consumer.django.results import CONSUMER_PREFIX, attempts_of, find_call, task_of, task_result
from consumer.handlers import Consumer, FailureDetails, Retry
from consumer.handlers.table import CATCH_ALL
from consumer.settings import ConsumerSettings
from outbox.envelope import QUEUE_PREFIX, Envelope
from outbox.errors import Reject, SettingsError

_DELETION_ROWS = 1000


def queue_consumers(queues: Collection[str], options: Mapping[str, Any]) -> list[Consumer]:
    """Create the consumers of a backend.

    Raises:
        SettingsError: A queue name or an option is invalid.
    """
    if not queues:
        raise SettingsError("QUEUES is empty: list the queues, so that workers can read them")
    if unknown := options.keys() - {"RETRY", "TIMEOUT_SECONDS"}:
        raise SettingsError(f"OPTIONS accepts RETRY and TIMEOUT_SECONDS, not {', '.join(sorted(unknown))}")
    try:
        retry = Retry(**options.get("RETRY", {}))
    except TypeError as error:
        raise SettingsError(f"RETRY must be a dictionary of the arguments of consumer.Retry: {error}") from None
    consumers = []
    for queue in sorted(queues):
        consumer = Consumer(CONSUMER_PREFIX + queue, queues=[queue], retry=retry, database=configuration.database())
        consumer.job(CATCH_ALL, transaction=True, timeout_seconds=options.get("TIMEOUT_SECONDS"))(_run)
        consumer.on_dead(_mark_failed)
        consumer.periodic(every=timedelta(minutes=5), type="delete_expired_results")(_delete_expired)
        consumers.append(consumer)
    return consumers


def _run(job: Envelope) -> None:
    """Run a call. The function and arguments come from PostgreSQL, so a message in Redis cannot cause an import."""
    call = find_call(job.id)
    if call is None:
        raise Reject("the job was not enqueued by TaskBackend on this database")
    history = [*attempts_of(call), attempts.start(call)]  # the transaction's snapshot may not show the new one
    try:
        call.return_value = _call(task_result(task_of(call), call, history))
    except BaseException as error:
        attempts.fail(history[-1], error)
        raise
    _finish(call, history)


def _call(result: TaskResult[Any, Any]) -> str:
    """Call the task, and return its value as JSON."""
    task = result.task
    signals.task_started.send(type(task.get_backend()), task_result=result)
    context: list[object] = [TaskContext(task_result=result)] if task.takes_context else []
    value = task.call(*context, *result.args, **result.kwargs)
    try:
        return json.dumps(normalize_json(value))
    except (TypeError, ValueError) as error:  # a retry would only repeat the task's external effects
        raise Reject(f"the task's return value is not JSON: {error}") from error


def _mark_failed(job: Envelope, failure: FailureDetails) -> None:
    if call := find_call(job.id):
        history = attempts_of(call)
        if history and (last := history[-1]).error_class is None:  # its process died, or its commit failed
            last.error_class, last.traceback = "outbox.errors.OutboxError", failure.error
            last.save(using=configuration.database())
        call.failed_after = len(history)
        _finish(call, history)


def _finish(call: TaskCall, history: list[TaskAttempt]) -> None:
    """Store the outcome, and send ``task_finished`` once it has committed."""

    def send() -> None:
        task = task_of(call)
        signals.task_finished.send(type(task.get_backend()), task_result=task_result(task, call, history))

    call.finished_at = timezone.now()
    call.save(using=configuration.database(), update_fields=["finished_at", "return_value", "failed_after"])
    transaction.on_commit(send, using=configuration.database())


def _delete_expired(job: Envelope) -> None:
    """Delete successful calls with the ledger's retention. A failed call stays, because its job can be requeued."""
    calls = TaskCall.objects.using(configuration.database())
    since = timezone.now() - timedelta(days=ConsumerSettings().ledger_retention_days)
    queue = job.topic.removeprefix(QUEUE_PREFIX)
    expired = calls.filter(queue_name=queue, finished_at__lt=since, return_value__isnull=False)
    while ids := list(expired.values_list("pk", flat=True)[:_DELETION_ROWS]):
        calls.filter(pk__in=ids).only("pk").delete()
