"""Import the Consumer that a ``MODULE:NAME`` argument names."""

from __future__ import annotations

from types import ModuleType

from consumer.handlers import Consumer
from consumer.handlers.subscriptions import check_subscriptions
from outbox.cli.importing import import_module, import_or_report
from outbox.cli.targets import split_target
from outbox.errors import SettingsError


def load(target: str) -> Consumer:
    """Import the Consumer named by ``module:name``, with the current directory on the import path.

    Raises:
        SettingsError: The Consumer was not found, or its subscriptions are incomplete.
    """
    module_name, name = split_target(target)
    return _find(import_module(module_name), module_name, name)


def load_or_report(target: str) -> Consumer:
    """Like `load`, but if the module raises, print the traceback without the command's own frames."""
    module_name, name = split_target(target)
    return _find(import_or_report(module_name), module_name, name)


def _find(module: ModuleType, module_name: str, name: str) -> Consumer:
    found = getattr(module, name, None)
    if not isinstance(found, Consumer):
        # Include the path: an installed module, such as this package, may shadow the user's.
        raise SettingsError(
            f"{module_name} ({getattr(module, '__file__', None)}) has no Consumer {name!r}"
            + (f", it is a {type(found).__name__}" if found is not None else "")
            + "".join(
                f"; found Consumer {other!r}" for other, value in vars(module).items() if isinstance(value, Consumer)
            )
        )
    check_subscriptions(found)
    return found
