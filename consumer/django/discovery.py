"""Find a project's consumers. ``consumer run consumer.django.discovery:NAME`` runs the one with that name."""

from __future__ import annotations

from collections import Counter
from importlib import import_module

from django.apps import apps
from django.conf import settings
from django.core import checks
from django.utils.module_loading import import_string, module_has_submodule

from consumer.handlers import Consumer
from outbox.errors import SettingsError

_MODULES = ("consumers", "handlers", "tasks")


def _discover() -> list[Consumer]:
    """Import every app's modules and the site's URLs, which may register functions on each other's consumers.

    Raises:
        SettingsError: Two consumers have the same name or queue.
    """
    modules = [
        import_module(f"{app.name}.{name}")
        for app in apps.get_app_configs()
        for name in _MODULES
        if module_has_submodule(app.module, name) and not app.name.startswith("django.")
    ]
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


def __getattr__(name: str) -> Consumer:
    if name not in by_name:
        raise AttributeError(name)
    return by_name[name]


by_name = {consumer.name: consumer for consumer in _discover()}
