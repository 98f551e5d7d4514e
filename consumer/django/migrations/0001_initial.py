"""Create the tables of task results."""

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="TaskCall",
            fields=[
                ("id", models.UUIDField(primary_key=True, serialize=False)),
                ("path", models.TextField()),
                ("backend", models.TextField()),
                ("queue_name", models.TextField()),
                ("priority", models.SmallIntegerField()),
                ("run_after", models.DateTimeField(null=True)),
                ("arguments", models.TextField()),
                ("enqueued_at", models.DateTimeField()),
                ("finished_at", models.DateTimeField(db_index=True, null=True)),
                ("return_value", models.TextField(null=True)),
                ("failed_after", models.IntegerField(null=True)),
            ],
        ),
        migrations.CreateModel(
            name="TaskAttempt",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("worker", models.TextField()),
                ("started_at", models.DateTimeField()),
                ("error_class", models.TextField(null=True)),
                ("traceback", models.TextField(null=True)),
                ("call", models.ForeignKey(on_delete=django.db.models.deletion.CASCADE, to="outbox_consumer.taskcall")),
            ],
        ),
    ]
