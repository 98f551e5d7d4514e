import os

import django
from login import password

SECRET_KEY = "test"
INSTALLED_APPS = ["consumer.django", "shop"] + ["django_tasks"] * (django.VERSION < (6,))
DATABASES = {
    "default": {
        "ENGINE": "token_backend" if os.environ["LOGIN"] == "token" else "django.db.backends.postgresql",
        "HOST": "127.0.0.1",
        "PORT": os.environ["DB_PORT"],
        "NAME": os.environ["DB_NAME"],
        "USER": os.environ["DB_USER"],
        "PASSWORD": password(),
    }
}
if os.environ["CODE"] != "django":
    _OPTIONS = {"TRANSACTION": os.environ["CODE"] == "django_task"}
    TASKS = {"default": {"BACKEND": "consumer.django.TaskBackend", "OPTIONS": _OPTIONS}}
SILENCED_SYSTEM_CHECKS = ["outbox_consumer.W001"]  # psycopg2 is installed for other tests
