"""Logging for both CLIs: one text or JSON line per record on standard error, without passwords or row values."""

from __future__ import annotations

import enum
import json
import logging
import math
import os
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final, TextIO

import typer

from outbox import clock
from outbox.envelope import rfc3339
from outbox.loggers import Logger
from outbox.posix import fcntl
from outbox.text.exceptions import SafeError, shorten, trim_traceback
from outbox.text.formatting import one_line, plain
from outbox.text.redaction import redact

_log = Logger("outbox")
_PACKAGES: Final = ("outbox", "consumer")
#: These log URLs at INFO, and a URL can contain a customer's token. requests and botocore log through urllib3.
_HTTP_CLIENTS: Final = ("httpx", "httpx2", "urllib3")


class LogFormat(enum.StrEnum):
    """The log output format."""

    TEXT = "text"
    JSON = "json"


#: Standard record attributes. Any others were passed as ``extra``.
_STANDARD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}


#: Characters kept of a record. An error may quote an entire payload on every attempt.
_MAX_CHARACTERS: Final = 20_000


class PlainFormatter(logging.Formatter):
    """Redacts passwords and neutralizes terminal control characters, because errors may quote untrusted input.

    Continuation lines are indented so that they cannot pass for separate records.
    """

    def format(self, record: logging.LogRecord) -> str:
        text = redact(super().format(_without_row_values(record)))
        return "\n  ".join(map(plain, shorten(text, _MAX_CHARACTERS).split("\n")))


class TextFormatter(PlainFormatter):
    """Appends the record's action, if any, as a stable search key."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        action = getattr(record, "action", None)
        return super().formatMessage(record) + (f" action={action}" if action else "")


class JsonFormatter(logging.Formatter):
    """Formats each record as a JSON object.

    The fields are ``time`` (RFC 3339, UTC), ``level``, ``logger``, ``message``, ``process``, ``thread``, any ``extra``
    fields such as ``action`` and IDs, and ``exception`` for a traceback.
    """

    def format(self, record: logging.LogRecord) -> str:
        record = _without_row_values(record)
        line: dict[str, Any] = {
            "time": rfc3339(datetime.fromtimestamp(record.created, UTC)),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
            "process": record.process,
            "thread": record.threadName,
        }
        line = {
            **line,
            **{name: value for name, value in vars(record).items() if name not in _STANDARD_ATTRIBUTES | line.keys()},
        }
        if record.exc_info:
            text = record.exc_text or self.formatException(record.exc_info)
            line["exception"] = shorten(redact(text), _MAX_CHARACTERS)
        if record.stack_info:
            line["stack"] = self.formatStack(record.stack_info)
        return json.dumps(_to_json(line), ensure_ascii=False)


def _without_row_values(record: logging.LogRecord) -> logging.LogRecord:
    """Return the record, or a copy without its exception's row values. Applications log exceptions too."""
    if not record.exc_info or (error := record.exc_info[1]) is None:
        return record
    safe = SafeError(error)
    if (shown := safe.exception()) is error:
        return record
    changes = {"msg": safe.filter(record.getMessage()), "args": None, "exc_text": None}
    copy = logging.makeLogRecord(vars(record) | changes | {"exc_info": (type(shown), shown, shown.__traceback__)})
    if trim_traceback in logging.getLogger(record.name).filters:
        trim_traceback(copy)
    return copy


def _to_json(value: object) -> object:
    """Convert a value to JSON types, falling back to its string form."""
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, Mapping):
        return {redact(str(name)): _to_json(item) for name, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_to_json(item) for item in value]
    if isinstance(value, float) and math.isfinite(value):
        return value
    return redact(str(value)).encode(errors="backslashreplace").decode()


#: Maximum wait for the inter-process log lock.
_LOCK_TIMEOUT_SECONDS: Final = 2.0


def anonymous_file() -> int:
    """Return the descriptor of a new file to share with children. A container may have no writable file system."""
    with suppress(AttributeError, OSError):  # some builds of Python and some kernels lack it
        return os.memfd_create("outbox")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


#: Returns the file that this process and those forked from it lock.
_lock_file = cache(anonymous_file)


class _ProcessSafeHandler(logging.StreamHandler[TextIO]):
    """Serializes writes across processes, because long lines interleave when the reader is slow.

    The operating system releases the lock if its holder exits.
    """

    def __init__(self) -> None:
        super().__init__()
        self._timeout_seconds = _LOCK_TIMEOUT_SECONDS
        self._lock_file = _lock_file()

    def emit(self, record: logging.LogRecord) -> None:
        self._acquire_file_lock()
        try:
            super().emit(record)
        finally:
            with suppress(OSError):
                fcntl.lockf(self._lock_file, fcntl.LOCK_UN)

    def _acquire_file_lock(self) -> None:
        """Try to acquire the lock. Interleaved lines are preferable to a stall or a crash.

        A frozen process may hold the lock, or an event handler may have closed its file descriptor.
        """
        deadline = clock.monotonic() + self._timeout_seconds
        while True:
            try:
                fcntl.lockf(self._lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if clock.monotonic() < deadline:
                    time.sleep(0.001)
                    continue
                self._timeout_seconds = 0.0
            except OSError:
                pass
            else:
                self._timeout_seconds = _LOCK_TIMEOUT_SECONDS
            return


def configure_logging(level: str, log_format: LogFormat = LogFormat.TEXT) -> None:
    """Set the log levels and log to standard error, one line per record. Existing handlers are kept.

    Args:
        level: ``debug``, ``info``, ``warning`` or ``error``. Other libraries never log below ``info``, and HTTP
            clients not below ``warning``, unless the application gives their loggers a level.

    Raises:
        typer.BadParameter: The level is unknown.
    """
    numeric = logging.getLevelNamesMapping().get(level.upper())
    if numeric is None:
        raise typer.BadParameter("must be debug, info, warning or error", param_hint="--log-level")
    logging.getLogger().setLevel(max(numeric, logging.INFO))
    for name in _PACKAGES:
        logging.getLogger(name).setLevel(numeric)
    for client in map(logging.getLogger, _HTTP_CLIENTS):
        if client.level == logging.NOTSET:
            client.setLevel(max(numeric, logging.WARNING))
    # The pool logs a long traceback for a lost connection, which is already reported in one line.
    logging.getLogger("sqlalchemy.pool").setLevel(logging.CRITICAL)
    install_console_handler(log_format)


def install_console_handler(log_format: LogFormat, *, processes: int = 1, threads: int = 1) -> None:
    """Install or replace the standard error handler. Call it after importing code that may configure logging.

    The application's levels and handlers are kept, except that JSON output replaces the root logger's console handlers.
    JSON output also includes Python's warnings.

    Args:
        processes, threads: Number of writers; processes must be forked from this one. If there are several, text lines
            identify the writer.
    """
    root, is_json = logging.getLogger(), log_format is LogFormat.JSON
    for existing in list(root.handlers):
        if _is_own(existing) or (is_json and _is_console(existing)):
            root.removeHandler(existing)
    writer = ("[%(process)d] " if processes > 1 else "") + ("[%(threadName)s] " if threads > 1 else "")
    handler = _ProcessSafeHandler() if processes > 1 else logging.StreamHandler()
    text = TextFormatter(f"%(asctime)s %(levelname)s %(name)s: {writer}%(message)s")
    handler.setFormatter(JsonFormatter() if is_json else text)
    handler.addFilter(_is_not_duplicate)
    root.addHandler(handler)
    if is_json:
        logging.captureWarnings(True)
        logging.getLogger("py.warnings").disabled = False
    # By default, `logging.config` disables all existing loggers, and ours are created before the application's import.
    for name, logger in list(root.manager.loggerDict.items()):
        if isinstance(logger, logging.Logger) and name.partition(".")[0] in _PACKAGES:
            logger.disabled = False


def _is_own(handler: logging.Handler) -> bool:
    return _is_not_duplicate in handler.filters


def _is_console(handler: logging.Handler) -> bool:
    consoles = sys.stderr, sys.stdout, sys.__stderr__, sys.__stdout__
    # A FileHandler's stream is None until the file is opened, and so is a standard stream that was closed at start.
    return isinstance(handler, logging.StreamHandler) and handler.stream is not None and handler.stream in consoles


def _is_not_duplicate(record: logging.LogRecord) -> bool:
    """Return whether none of the application's handlers writes the record to the console.

    This is decided per record, because handlers have their own levels and filters and can be added at any time.
    """
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            is_other_console = _is_console(handler) and not _is_own(handler)
            if is_other_console and record.levelno >= handler.level and handler.filter(record):
                return False
        logger = logger.parent
    return True


def print_error(text: str) -> None:
    """Print a fatal error on one line with passwords redacted, as JSON if that is the log format."""
    if _is_json():
        _log.critical("%s", text, extra={"action": "ended"})
    else:
        sys.stderr.write(f"error: {redact(one_line(text))}\n")


def print_exception(error: BaseException, heading: str = "") -> None:
    """Print an uncaught exception's traceback with passwords redacted, as JSON if that is the log format.

    Args:
        heading: A line to print before the traceback.
    """
    if _is_json():
        _log.critical("%s", heading or "uncaught exception", exc_info=error, extra={"action": "crashed"})
    else:
        lines = traceback.format_exception(SafeError(error).exception())
        sys.stderr.write(redact((heading and f"{heading}:\n") + "".join(lines)))


def _is_json() -> bool:
    return any(isinstance(handler.formatter, JsonFormatter) for handler in logging.getLogger().handlers)


def redact_standard_error() -> None:
    """Redact passwords from uncaught thread exceptions and from records emitted without logging configured."""

    def report_thread_exception(failure: threading.ExceptHookArgs) -> None:
        if failure.exc_value is not None and failure.exc_type is not SystemExit:
            print_exception(failure.exc_value, f"Exception in thread {failure.thread.name if failure.thread else None}")

    threading.excepthook = report_thread_exception
    if logging.lastResort:
        logging.lastResort.setFormatter(PlainFormatter())
