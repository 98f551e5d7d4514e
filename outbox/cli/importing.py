"""Import a module of the application that a command's argument names."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.util import find_spec
from types import ModuleType, TracebackType

from outbox.errors import OutboxError, SettingsError
from outbox.telemetry.logs import print_exception


def import_module(name: str) -> ModuleType:
    """Import a module, with the current directory on the import path.

    Raises:
        SettingsError: The module was not found.
    """
    if "" not in sys.path and os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    if os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django"):
        import django

        django.setup()  # required before importing models
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        if error.name and (name + ".").startswith(error.name + "."):
            raise SettingsError(
                f"there is no module {name!r} in {os.getcwd()!r} or on the import path; "
                "run the command from the application's directory, or set PYTHONPATH"
            ) from None
        raise


def import_or_report(name: str) -> ModuleType:
    """Call `import_module`. If the module raises, print the traceback without the command's own frames."""
    try:
        return import_module(name)
    except OutboxError:
        raise
    except Exception as error:
        trimmed = error.with_traceback(_user_frames(error.__traceback__))
        print_exception(trimmed)
        raise SettingsError(f"cannot import {name!r}: {type(error).__name__}: {error}") from None


def _user_frames(frames: TracebackType | None) -> TracebackType | None:
    """Skip the frames of this module and importlib. Return None if the target module failed to compile."""
    while frames is not None:
        name = frames.tb_frame.f_code.co_filename
        if name not in (__file__, importlib.__file__) and not name.startswith("<frozen importlib"):
            return frames
        frames = frames.tb_next
    return None
