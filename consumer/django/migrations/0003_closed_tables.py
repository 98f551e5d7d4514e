"""Revoke the default privileges on the tables of task results, which hold arguments, results and tracebacks."""

from typing import Any

from django.db import migrations

from consumer.django.task_privileges import close_task_tables


def close(_apps: Any, schema_editor: Any) -> None:
    close_task_tables(schema_editor.connection)


class Migration(migrations.Migration):
    dependencies = [("outbox_consumer", "0002_unmanaged")]

    operations = [migrations.RunPython(close, migrations.RunPython.noop, hints={"model_name": "taskcall"})]
