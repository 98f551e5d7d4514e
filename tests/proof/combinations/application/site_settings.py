import os

import addon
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
SILENCED_SYSTEM_CHECKS = ["outbox_consumer.E006"]  # psycopg2 is installed for other tests
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"

_CACHE_PREFIX = os.environ["DB_NAME"]  # the cases share a server
if addon.NAME == "cachalot":
    INSTALLED_APPS += ["cachalot"]
    CACHES = {
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": os.environ["CACHE_URL"],
            "KEY_PREFIX": _CACHE_PREFIX,
        }
    }
    CACHALOT_ADDITIONAL_SUPPORTED_DATABASES = {"token_backend"}
elif addon.NAME == "cacheops":
    INSTALLED_APPS += ["cacheops"]
    CACHEOPS_REDIS = os.environ["CACHE_URL"]
    CACHEOPS_PREFIX = lambda _query: _CACHE_PREFIX  # noqa: E731 - a setting
    CACHEOPS = {"*.*": {"ops": "all", "timeout": 3600}, "migrations.*": None}  # those cannot be unpickled
elif addon.NAME == "pghistory":
    INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "pghistory", "pgtrigger"]
    PGTRIGGER_INSTALL_ON_MIGRATE = True  # the shop has no migrations
