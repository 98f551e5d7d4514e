"""Import the Consumer that a ``MODULE:NAME`` argument names."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.util import find_spec
from types import TracebackType

from consumer.handlers import Consumer
from outbox.cli.targets import split_target
from outbox.errors import OutboxError, SettingsError
from outbox.telemetry.logs import print_exception


def load(target: str) -> Consumer:
    """Import the Consumer named by ``module:name``, with the current directory on the import path.

    Raises:
        SettingsError: The Consumer was not found.
    """
    module_name, name = split_target(target)
    if "" not in sys.path and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django"):
        import django

        django.setup()  # required before importing models
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name and (module_name + ".").startswith(error.name + "."):
            raise SettingsError(
                f"there is no module {module_name!r} in {os.getcwd()!r} or on the import path; "
                "run the command from the application's directory, or set PYTHONPATH"
            ) from None
        raise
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
    return found


def load_or_report(target: str) -> Consumer:
    """Call `load`. If the module raises, print the traceback without the command's own frames."""
    try:
        return load(target)
    except OutboxError:
        raise
    except Exception as error:
        trimmed = error.with_traceback(_user_frames(error.__traceback__))
        print_exception(trimmed)
        module = target.partition(":")[0]
        raise SettingsError(f"cannot import {module!r}: {type(error).__name__}: {error}") from None


def _user_frames(frames: TracebackType | None) -> TracebackType | None:
    """Skip the frames of this module and importlib. Return None if the target module failed to compile."""
    while frames is not None:
        name = frames.tb_frame.f_code.co_filename
        if name not in (__file__, importlib.__file__) and not name.startswith("<frozen importlib"):
            return frames
        frames = frames.tb_next
    return None
