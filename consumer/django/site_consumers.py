"""Find a site's consumers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import packages_distributions
from pathlib import Path
from types import ModuleType

from django.apps import AppConfig, apps
from django.conf import settings
from django.core import checks
from django.utils.module_loading import import_string, module_has_submodule

from consumer.handlers import Consumer
from outbox.errors import SettingsError
from outbox.loggers import Logger

_log = Logger("consumer.django")

_MODULES = ("consumers", "handlers", "tasks")


def _discover() -> list[Consumer]:
    """Import every app's modules and the site's URLs, which may register functions on each other's consumers.

    Raises:
        SettingsError: Two consumers have the same name or queue.
    """
    modules = [module for app in apps.get_app_configs() for module in _import_modules(app)]
    # These checks load every URLconf, and so the tasks in views. Reporting their findings is left to manage.py.
    checks.run_checks(tags=[checks.Tags.urls])
    # Not isinstance, which would evaluate Django's lazy objects.
    found = [value for module in modules for value in vars(module).values() if issubclass(type(value), Consumer)]
    for alias, parameters in getattr(settings, "TASKS", {}).items():
        if hasattr(backend := import_string(parameters["BACKEND"]), "queue_consumers"):
            found += backend(alias, parameters).queue_consumers()
    found = list(dict.fromkeys(found))
    queues = [topic for consumer in found if consumer.has_queues for topic in consumer.topics]
    for name, count in (Counter(queues) | Counter(consumer.name for consumer in found)).items():
        if count > 1:
            raise SettingsError(
                f"{count} consumers use {name!r}: each needs its own name and queues, also each entry of TASKS"
            )
    return found


def _import_modules(app: AppConfig) -> Iterator[ModuleType]:
    """Import an app's modules. Those of a third-party app may be meant for a task queue that the site does not have."""
    for name in _MODULES:
        if app.name.startswith("django.") or not module_has_submodule(app.module, name):
            continue
        try:
            yield import_module(f"{app.name}.{name}")
        except ModuleNotFoundError as error:
            if not _is_third_party(app):
                raise
            text = "skipping %s.%s, which belongs to a third-party app and cannot be imported: %s"
            _log.warning(text, app.name, name, error, extra={"action": "task_not_imported"})


def _is_third_party(app: AppConfig) -> bool:
    """Return whether an app is installed, and shares no package or distribution with the site's settings or URLs."""
    if {"site-packages", "dist-packages"}.isdisjoint(Path(app.path).parts):
        return False
    distributions = packages_distributions()

    def origins(module: str) -> set[str]:
        package = module.partition(".")[0]
        return {package, *distributions.get(package, ())}

    site = origins(str(settings.SETTINGS_MODULE)) | origins(str(getattr(settings, "ROOT_URLCONF", None)))
    return site.isdisjoint(origins(app.name))


by_name = {consumer.name: consumer for consumer in _discover()}
