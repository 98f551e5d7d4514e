"""Commands and workers connect with the login that Django would use now."""

import pytest

from tests.support.django_project import DjangoProject
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

_BACKEND = """
    from django.contrib.contenttypes.models import ContentType  # as django-tenants does
    from django.db.backends.postgresql.base import *
"""
_TOKEN_BACKEND = """
    from django.db.backends.postgresql import base

    class DatabaseWrapper(base.DatabaseWrapper):
        def get_new_connection(self, parameters):
            return super().get_new_connection(parameters | {"password": open("password").read()})
"""


def test_backend_may_import_models(project):
    project.write("apps/tenants/base.py", _BACKEND)
    project.configure("INSTALLED_APPS.insert(0, 'django.contrib.contenttypes')")
    project.configure("DATABASES['default']['ENGINE'] = 'tenants'")
    project.manage("migrate")
    assert project.manage("outbox", "queues").returncode == 0


def test_tasks_use_the_password_callback(tmp_path, own_postgres, redis_url, prefix):
    """The backend adds its token after ``get_connection_params``, so only the callback can provide it."""
    server = own_postgres()
    rules = server.data_dir / "data" / "pg_hba.conf"
    rules.write_text("host all shop 127.0.0.1/32 scram-sha-256\n" + rules.read_text())
    with DjangoProject(tmp_path, server.url, redis_url, prefix) as project:
        project.sql("CREATE ROLE shop LOGIN SUPERUSER PASSWORD 'a-token'; SELECT pg_reload_conf()")
        (tmp_path / "password").write_text("a-token")
        project.write("apps/tokens/base.py", _TOKEN_BACKEND)
        project.write("apps/login.py", "def password(): return open('password').read()")
        project.configure("DATABASES['default']['ENGINE'], DATABASES['default']['OPTIONS']['user'] = 'tokens', 'shop'")
        project.configure("OUTBOX['DATABASE_PASSWORD_CALLBACK'] = 'login:password'")
        project.module("work", "@task\ndef note(): write('ran')")
        project.manage("migrate")
        project.start("outbox_worker")
        project.shell("from shop.work import note; note.enqueue()")
        eventually(project.effects)
