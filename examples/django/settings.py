"""Minimal Django settings for the example."""

import os

from psycopg.conninfo import conninfo_to_dict

from outbox.settings import database_url_from_environment

SECRET_KEY = os.environ.get("SECRET_KEY", "for development")
ALLOWED_HOSTS = ["localhost", "127.0.0.1", "testserver"]
INSTALLED_APPS = ["consumer.django", "examples.django.orders"]
ROOT_URLCONF = "examples.django.orders.views"
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
SILENCED_SYSTEM_CHECKS = ["outbox_consumer.E006"]  # the site uses psycopg 3, even if psycopg2 is installed

_options = conninfo_to_dict(database_url_from_environment())
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": _options.pop("dbname", None), "OPTIONS": _options}
}
