"""The ``consumer`` command. Connection URLs come only from the environment, to keep passwords out of process lists.

* `entry`: the entry point. `application`: the command groups.
* `setup`: ``migrate`` and ``roles``.
* `services`: ``run``. `reloading`: its ``--reload`` option.
* `cloning`: ``clone``.
* `monitoring`: ``status`` and ``doctor``.
* `waiting`: ``waiting``, ``retry`` and ``give-up``.
* `pauses`: ``pause`` and ``resume``.
* `recovery`: ``reconcile``, ``adopt`` and ``forget``.
* `resync`: ``resync``. `resync_results`: its output.
* `dead_letters`, `jobs`, `gaps`: the subcommands of ``dead``, ``jobs`` and ``gaps``.
* `options`, `output`, `loading`: shared options, printing, and the import of ``MODULE:NAME``.
"""

from typing import TYPE_CHECKING

import outbox.cli  # noqa: F401  # first, because it reports an unsupported system
from consumer.cli.entry import main

__all__ = ["app", "main"]

if TYPE_CHECKING:
    from consumer.cli.application import app
else:

    def __getattr__(name: str) -> object:
        """Import on first use, so that `main` decides which commands are loaded."""
        if name == "app":
            from consumer.cli.application import app

            return app
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
