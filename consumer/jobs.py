"""Cancel a job from an application."""

from __future__ import annotations

import sys
import uuid
from typing import Any

from consumer.handlers import Consumer, tasks
from consumer.ledger import Operations
from consumer.operations.jobs import open_queues
from consumer.operations.jobs.cancellation import Cancellation
from consumer.operations.jobs.lookup import check_outbox
from consumer.processing.django_support.requests import is_configured
from consumer.processing.lending.startup import default_settings, open_database
from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError
from outbox.postgres import connections
from outbox.settings.credentials import read_secret
from outbox.transport import queue_of

__all__ = ["cancel_job"]


def cancel_job(consumer: Consumer, job_id: uuid.UUID) -> bool:
    """Cancel a job that has not started, even if it is not published yet.

    The call blocks, and commits on its own connection. With Django, the servers come from the consumer's alias and the
    ``OUTBOX`` setting. Otherwise they come from the environment, and ``DATABASE_URL`` defaults to its ``database``.

    Returns:
        True if the job is now cancelled and will not run, which includes an unknown ID. False if it is running, has
        completed or has failed.

    Raises:
        SettingsError: The consumer has no queues, a setting is missing or invalid, or the consumer refuses the outbox
            that publishes to its queues in this Redis.
        TransportError: Redis is unavailable. Nothing was changed.
        psycopg.Error: PostgreSQL is unavailable; the job may not be cancelled.
    """
    if not consumer.has_queues:
        raise SettingsError(f"consumer {consumer.name}: reads topics, so it has no jobs to cancel")
    job_id = uuid.UUID(str(job_id))  # a view may pass a path parameter as text
    if tasks.eager_modes:  # no job was recorded, and the test may have no servers
        return False
    settings = ConsumerSettings(**_overrides(consumer))
    operations = Operations(consumer.name, settings.schema_name)
    url = settings.database_url.get_secret_value()
    with open_queues(settings) as lists, connections.connect(url, "consumer jobs", autocommit=True) as connection:
        queues = [queue_of(topic) for topic in consumer.topics]
        check_outbox(connection, settings.schema_name, lists, consumer.name, queues)
        transactional = lists.reports.is_transactional(consumer.name)
        cancellation = Cancellation(connection, operations, lists, queues, transactional=transactional)
        return cancellation.run([job_id])[job_id].status == "cancelled"


def _overrides(consumer: Consumer) -> dict[str, Any]:
    """Return the settings that the application gives in place of the environment."""
    has_alias = isinstance(consumer.database, str)
    if not has_alias and not _has_django_app():
        return default_settings([consumer])
    from consumer.django import configuration  # Django is optional

    given = configuration.variables()
    for name in ("DATABASE_URL", "REDIS_URL"):
        if file := given.get(f"{name}_FILE"):
            given[name] = read_secret(name, file)
    if has_alias:
        given["DATABASE_URL"] = open_database(consumer.database).url()
    elif "DATABASE_URL" not in given:
        given["DATABASE_URL"] = configuration.database_url()
    variables = {field: ConsumerSettings.variable(field) for field in ConsumerSettings.model_fields}
    return {field: given[name] for field, name in variables.items() if name in given}


def _has_django_app() -> bool:
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    return bool(apps and is_configured() and apps.apps_ready and apps.is_installed("consumer.django"))
