"""Create the outbox and consumer tables, including in Django's test database."""

from django.db import migrations

from outbox.migrate import migrate


def create_tables(_apps, editor):
    migrate(editor.connection)


class Migration(migrations.Migration):
    operations = [migrations.RunPython(create_tables, migrations.RunPython.noop)]
