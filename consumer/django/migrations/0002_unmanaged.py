"""Keep the tables out of ``flush`` and ``dumpdata``. The database does not change."""

import django.db.models.manager
from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("outbox_consumer", "0001_initial")]

    operations = [
        migrations.AlterModelOptions(name="taskattempt", options={"managed": False}),
        migrations.AlterModelOptions(name="taskcall", options={"managed": False}),
        migrations.AlterModelManagers(name="taskattempt", managers=[("dumped", django.db.models.manager.Manager())]),
        migrations.AlterModelManagers(name="taskcall", managers=[("dumped", django.db.models.manager.Manager())]),
    ]
