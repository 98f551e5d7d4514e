"""The ``outbox`` command. URLs come only from the environment, to keep passwords out of process listings.

Each command imports what it uses when it runs, so that ``--help`` loads neither the drivers nor the settings.

- `options`: options and settings shared by the ``outbox`` commands.
- `status_text`: text output of ``status`` and ``queues``.
- `setup`: the commands ``migrate``, ``roles`` and ``acl``.
- `record_rows`: the ``record-rows`` command.
- `asyncapi`: the ``asyncapi`` command.
- `development`: the ``dev`` command.
- `services`: the commands ``relay`` and ``dashboard``.
- `monitoring`: the commands ``status``, ``top``, ``queues`` and ``doctor``.
- `trace`: the ``trace`` command.
- `recovery`: the commands ``replay``, ``drop-group`` and ``new-epoch``.
- `application`: the command groups and the entry point.
- `commands`, `completion`, `children`, `importing`, `interpreter`, `option_values`, `other_program`, `targets`: code
  shared with ``consumer``.
- `top_screen`: the display of ``top``.
"""

from typing import TYPE_CHECKING

try:
    import outbox.posix  # noqa: F401  # on Windows, a command prints the reason without a traceback
except ImportError as error:
    raise SystemExit(str(error)) from None

__all__ = ["app", "main"]

if TYPE_CHECKING:
    from outbox.cli.application import app, main
else:

    def __getattr__(name: str) -> object:
        """Import on first use, so that the ``consumer`` command loads only the shared modules."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from outbox.cli import application

        return getattr(application, name)
