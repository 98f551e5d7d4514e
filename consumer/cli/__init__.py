"""The ``consumer`` command. Connection URLs come only from the environment, to keep passwords out of process lists.

* `application`: the command groups and the entry point.
* `setup`: ``migrate`` and ``roles``.
* `services`: ``run``. `reloading`: its ``--reload`` option.
* `monitoring`: ``status`` and ``doctor``.
* `waiting`: ``waiting``, ``retry`` and ``give-up``.
* `pauses`: ``pause`` and ``resume``.
* `recovery`: ``reconcile``, ``adopt`` and ``forget``.
* `resync`: ``resync``. `resync_results`: its output.
* `dead_letters`, `jobs`, `gaps`: the subcommands of ``dead``, ``jobs`` and ``gaps``.
* `options`, `output`, `loading`: shared options, printing, and the import of ``MODULE:NAME``.
"""

import outbox.cli  # noqa: F401  # first, because it reports an unsupported system
from consumer.cli.application import app, main
from consumer.cli.loading import load

__all__ = ["app", "load", "main"]
