"""The settings of `with_django_tasks`. KIND selects the backend, and TRANSACTION this project's option."""

import os

import django
from psycopg.conninfo import conninfo_to_dict

_server = conninfo_to_dict(os.environ["DATABASE_URL"])
SECRET_KEY = "benchmark"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": _server.pop("dbname"), "OPTIONS": _server}}
INSTALLED_APPS = [] if django.VERSION >= (6,) else ["django_tasks"]

if os.environ["KIND"] == "peer":
    INSTALLED_APPS += ["django_tasks_db"]
    TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
else:
    INSTALLED_APPS += ["consumer.django"]
    _options = {"TRANSACTION": os.environ["TRANSACTION"] == "True"}
    TASKS = {"default": {"BACKEND": "consumer.django.TaskBackend", "QUEUES": [os.environ["NAME"]], "OPTIONS": _options}}
