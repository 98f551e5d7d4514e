"""The consumers that run the tasks of ``django.tasks``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

import msgspec
from django.utils import timezone

from consumer.django import configuration
from consumer.django.calls import Call, read_calls
from consumer.django.framework import Task
from consumer.django.models import TaskCall
from consumer.django.options import parse_options
from consumer.django.results import CONSUMER_PREFIX, task_of
from consumer.handlers import Consumer
from consumer.ledger import Ledger
from consumer.ledger.encodings import server_encoding
from consumer.processing.calls.wrapper import Contained
from consumer.processing.django_support.journal import JournaledConsumer
from consumer.processing.failures.errors import brief
from consumer.processing.gateway import Gateway
from consumer.processing.outcomes import Item
from consumer.settings import ConsumerSettings
from outbox.envelope import QUEUE_PREFIX, Envelope
from outbox.errors import Reject, SettingsError
from outbox.loggers import Logger
from outbox.postgres import connections, watchdog
from outbox.telemetry.repeats import SECONDS, Throttle

_log = Logger("consumer.django")

_DELETION_ROWS = 1000


def queue_consumers(queues: Collection[str], options: Mapping[str, Any]) -> list[Consumer]:
    """Create the consumers of a backend.

    Raises:
        SettingsError: A queue name or an option is invalid.
    """
    if not queues:
        raise SettingsError("QUEUES is empty: list the queues, so that workers can read them")
    return [_QueueConsumer(queue, options) for queue in sorted(queues)]


class _QueueConsumer(JournaledConsumer):
    """Runs one queue. Tasks and arguments come from PostgreSQL, so a message in Redis cannot cause an import."""

    def __init__(self, queue: str, options: Mapping[str, Any]) -> None:
        default, by_path = parse_options(options)
        super().__init__(
            CONSUMER_PREFIX + queue, queues=[queue], retry=default["retry"], database=configuration.database()
        )
        for path, own in {"*": default, **by_path}.items():
            self.job(path, **own)(_reject)  # `load` gives each call these options and its own function
        every = timedelta(minutes=5)
        self.periodic(every=every, type="delete_expired_results", transaction=default["transaction"])(_delete_expired)
        self.lifespan(self._connect)
        self._warnings = Throttle(SECONDS)

    def _connect(self) -> Iterator[None]:
        """Provide a connection with Django's login. It is never used while a task's transaction is open."""
        url = configuration.database_url()
        options = {"prepare_threshold": "direct", "on_connect": partial(watchdog.watch, url=url)}
        engine = connections.engine(url, f"consumer {self.name} calls", options, pool_size=1, max_overflow=0)
        self._gateway = Gateway(engine, Ledger(self.name))
        yield
        engine.dispose()

    def load(self, items: Sequence[Item]) -> None:
        calls = self._gateway.query(read_calls, [item.event.id for item in items if item.event])
        encoding = self._gateway.query(server_encoding)
        missing: set[tuple[str, str]] = set()  # importing them again would only fail again
        for item in items:
            if item.event is None or item.event.id not in calls:
                continue
            row, attempts = calls[item.event.id]
            task = None if (row.path, row.backend) in missing else self._import(row)
            if task is None:
                missing.add((row.path, row.backend))
            options = self.handler(row.path)
            assert options is not None  # there is a catch-all
            call = Call(item, row, list(attempts), task, options, self._gateway, encoding)
            item.entry = call
            item.event = msgspec.structs.replace(item.event, type=row.path)
            item.handler = replace(options, function=call.run) if task else None

    def _import(self, row: TaskCall) -> Task[Any, Any] | None:
        """Return the task of a call, or None if it may belong to another release of the application."""
        try:
            with Contained():
                return task_of(row)
        except Exception as error:
            if self._warnings.allows(row.path):
                _log.warning(
                    "cannot import task %s, so its calls wait for a worker that can: %s", row.path, brief(error),
                    extra={"action": "task_not_imported"},
                )  # fmt: skip
            return None


def _reject(job: Envelope) -> None:
    raise Reject("the job was not enqueued by TaskBackend on this database")


def _delete_expired(job: Envelope) -> None:
    """Delete successful calls with the ledger's retention. A failed call stays, because its job can be requeued."""
    calls = TaskCall.objects.using(configuration.database())
    since = timezone.now() - timedelta(days=ConsumerSettings().ledger_retention_days)
    queue = job.topic.removeprefix(QUEUE_PREFIX)
    expired = calls.filter(queue_name=queue, finished_at__lt=since, return_value__isnull=False)
    while ids := list(expired.values_list("pk", flat=True)[:_DELETION_ROWS]):
        calls.filter(pk__in=ids).only("pk").delete()
