"""``consumer run --reload``: restart the command when a Python file changes.

This process never imports the application, so it survives any error in it. A restart is a graceful shutdown, which
releases deliveries without counting them.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path
from typing import Final

from outbox.cli.children import ChildCommand
from outbox.cli.commands import signal_flag
from outbox.errors import SettingsError
from outbox.loggers import Logger
from outbox.retry import Stop
from outbox.text.extras import missing_extra

_log = Logger("consumer.reload")

#: Interval for checking the child, and the longest that changes are collected before a restart.
_POLL_MILLISECONDS: Final = 250
#: Time after the drain deadline before the child is killed.
_GRACE_SECONDS: Final = 20.0


def run_with_reload(arguments: Sequence[str], directories: Sequence[Path], drain_seconds: float) -> None:
    """Run ``consumer run ARGUMENTS`` until SIGTERM or Ctrl-C, restarting it after each change in `directories`.

    Raises:
        SettingsError: The `reload` extra is not installed, or the directories cannot be watched.
    """
    stopping = signal_flag()
    changes = _changed_files(directories, stopping)
    next(changes, None)  # start watching first, so that no save is missed
    while not stopping.is_set():
        with ChildCommand("consumer", "run", *arguments, stop_seconds=drain_seconds + _GRACE_SECONDS) as child:
            changed = _wait_for_change(changes, child)
        for file in changed:
            # Cached bytecode is validated by size and whole seconds, so it can survive two quick saves.
            with suppress(OSError):
                Path(cache_from_source(file)).unlink()


def _wait_for_change(changes: Iterator[list[str]], child: ChildCommand) -> list[str]:
    """Return the next changed files, or none on shutdown."""
    has_exited = False
    for files in changes:
        if files:
            _log.info("%s changed; restarting", ", ".join(files[:3]), extra={"action": "reloading"})
            return files
        if not has_exited and (code := child.exit_code()) is not None:
            has_exited = True
            _log.error(
                "the consumer exited with code %d; it restarts when a file is saved",
                code,
                extra={"action": "reload_waits", "exit_code": code},
            )
    return []


def _changed_files(directories: Sequence[Path], stopping: Stop) -> Iterator[list[str]]:
    """Yield the changed Python files at every poll, even if there are none, until `stopping` is set."""
    try:
        import watchfiles
    except ImportError:
        raise SettingsError(missing_extra("--reload", "reload")) from None
    logging.getLogger("watchfiles").setLevel(logging.WARNING)  # it logs every change, including those of a log file
    is_source = watchfiles.PythonFilter()
    roots = [directory.resolve() for directory in directories]
    environment = Path(sys.prefix).resolve()
    ignored = None if any(root.is_relative_to(environment) for root in roots) else environment
    try:
        # Filter here: with its own filter, `watch` yields nothing while other files keep changing.
        for changes in watchfiles.watch(
            *roots,
            watch_filter=None,
            debounce=_POLL_MILLISECONDS,
            rust_timeout=_POLL_MILLISECONDS,
            yield_on_timeout=True,
            stop_event=stopping,
            ignore_permission_denied=True,
        ):
            files = {path for change, path in changes if is_source(change, path)}
            yield sorted(file for file in files if not (ignored and Path(file).is_relative_to(ignored)))
    except OSError as error:
        raise SettingsError(f"--reload cannot watch for changes: {error}; narrow it with --reload-dir") from None
