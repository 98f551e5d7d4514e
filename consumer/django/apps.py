"""The app's configuration."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any

import django
from django.apps import AppConfig
from django.core import checks
from django.db import connections, transaction
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate

from consumer.django import configuration
from consumer.django.checks import check_driver, check_setting
from consumer.django.task_privileges import close_task_tables
from outbox.postgres import drivers
from outbox.postgres import schema as schemas
from outbox.settings.application import configured_schema
from outbox.test_runners.django_flush import extend_flush_in_tests


class OutboxConfig(AppConfig):
    name = "consumer.django"
    label = "outbox_consumer"
    verbose_name = "Outbox"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_setting)
        checks.register(check_driver)
        if django.VERSION >= (6, 0):
            import_module("django.tasks")  # Django checks the task backends only if this has been imported
        pre_migrate.connect(_migrate_tables, sender=self)
        post_migrate.connect(_create_result_tables, sender=self)
        post_migrate.connect(_close_result_tables, sender=self)
        post_migrate.connect(_check_recorded_tables, sender=self)
        connection_created.connect(_extend_flush)


def _extend_flush(connection: Any, **_: Any) -> None:
    """A recorded table's events need no call of the library, and a spawned test process runs no migration."""
    extend_flush_in_tests(connection)


def _migrate_tables(using: str, **_: Any) -> None:
    """Create or upgrade the outbox and consumer tables.

    Unlike a Django migration, a signal receiver precedes every data migration that records events, and also runs in
    tests that disable migrations.

    Each branch commits separately. Otherwise the outbox would stay locked while a consumer's index is built.
    """
    if using != configuration.database():
        return
    # These load SQLAlchemy, which web processes do not need.
    from outbox.migrate import migrate
    from outbox.postgres.caller_migration import schema_to_migrate

    if connections[using].vendor != "postgresql":
        with transaction.atomic(using):
            migrate(connections[using])  # skips SQLite, and refuses other databases
        return
    connection = drivers.connection_of(connections[using], "migrate", autocommit=True)
    outbox_schema = schema_to_migrate(connection, "outbox")
    consumer_schema = schema_to_migrate(connection, "consumer")
    _migrate_branch(using, "outbox", outbox_schema)
    _migrate_branch(using, "consumer", consumer_schema)


def _migrate_branch(using: str, branch: schemas.Branch, schema: str) -> None:
    """Do what `outbox migrate` or `consumer migrate` does, on Django's connection."""
    from outbox.postgres.caller_migration import upgrade_step

    def attempt() -> bool:
        with transaction.atomic(using):
            connection = drivers.connection_of(connections[using], "migrate")
            return upgrade_step(connection, branch, schema)

    schemas.retry_while_locked(attempt, schema, "manage.py migrate", schemas.WAIT_SECONDS)


def _check_recorded_tables(using: str, plan: Sequence[object] | None = None, **_: Any) -> None:
    """Adapt the recorded tables' triggers, and warn of what their copies cannot follow. ``flush`` sends no plan."""
    if plan is None or using != configuration.database() or connections[using].vendor != "postgresql":
        return
    from outbox.diagnostics.judge.tables import table_problems
    from outbox.store.recorded_tables import maintain_visible, recorded_tables

    schema = configured_schema("OUTBOX_SCHEMA")
    tables = recorded_tables(connections[using], schema)
    if tables:
        maintain_visible(connections[using], schema)
        tables = recorded_tables(connections[using], schema)
    for finding in table_problems(tables, read_topics=()):
        print(f"warning: {finding.what}\n  -> {finding.do}", file=sys.stderr)


def _create_result_tables(app_config: AppConfig, using: str, **_: Any) -> None:
    """Create the models' tables in tests that disable migrations, where Django skips unmanaged models."""
    from django.db.migrations.loader import MigrationLoader

    if using != configuration.database() or MigrationLoader.migrations_module(app_config.label)[0] is not None:
        return
    existing = connections[using].introspection.table_names()
    if missing := [model for model in app_config.get_models() if model._meta.db_table not in existing]:
        with connections[using].schema_editor() as editor:
            for model in missing:
                editor.create_model(model)


def _close_result_tables(using: str, plan: Sequence[object] | None = None, **_: Any) -> None:
    """Unlike a Django migration, this also runs after a restore or a later ``--revoke``. ``flush`` sends no plan."""
    if plan is not None and using == configuration.database():
        close_task_tables(connections[using])
