"""Create the outbox and consumer tables, including in Django's test database."""

from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from outbox.migrate import migrate


def create_tables(_apps: object, editor: BaseDatabaseSchemaEditor) -> None:
    migrate(editor.connection)


class Migration(migrations.Migration):
    operations = [migrations.RunPython(create_tables, migrations.RunPython.noop)]
