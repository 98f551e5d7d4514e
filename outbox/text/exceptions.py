"""Describe exceptions without passwords or row values. Logs, spans and stored errors all use `SafeError`.

Invariants:

* The exception is never modified, and nothing that its class does can make a description fail.
* Values are collected from every attached exception, including a context hidden by ``from None``, and are removed
  from every message and note.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import islice
from traceback import TracebackException, format_exception, walk_tb
from types import TracebackType
from typing import Final, TypeVar

from outbox.text.redaction import redact
from outbox.text.row_values import Sensitive, ValueFilter, examine, unwrap

_T = TypeVar("_T")

MAX_CAUSES: Final = 10
MAX_MESSAGE_CHARACTERS: Final = 500
MAX_TRACEBACK_CHARACTERS: Final = 16_000
#: Innermost frames per exception, and characters per message or note, in a stored traceback.
_MAX_FRAMES, _MAX_TEXT_CHARACTERS = 50, 2000
_MAX_NOTES: Final = 10
_UNAVAILABLE: Final = "the error message is unavailable"
_UNREADABLE: Final[Sensitive | None] = Sensitive(_UNAVAILABLE, (), ())
#: The packages that run between a worker and the application's code, or that a worker calls by itself.
_LIBRARIES: Final = sys.stdlib_module_names | {
    "consumer", "outbox", "asgiref", "asyncpg", "django", "django_tasks", "flask", "flask_sqlalchemy", "msgspec",
    "opentelemetry", "psycopg", "psycopg2", "psycopg_binary", "psycopg_c", "pydantic", "redis", "sqlalchemy",
    "sqlmodel", "werkzeug",
}  # fmt: skip


class _StandIn(Exception):
    """Base of safe copies, which have the names of the original classes but not their attributes."""


class SafeError:
    """The forms of an exception that are safe to log and store."""

    def __init__(self, error: BaseException) -> None:
        self._error = error
        self._attached = _attached(error)
        self._sensitive = {id(one): found for one in self._attached if (found := _examine(one))}
        self.filter = ValueFilter(self._sensitive.values())

    def summary(self, member: BaseException | None = None) -> str:
        """Return the class and message on one line: of the exception, or of the given member of this group."""
        return self._line(self._error if member is None else member)

    def causes(self, omit: BaseException | None = None) -> list[str]:
        """Return a line like `summary` for each cause, context and group member, outermost first."""
        return [self._line(one) for one in self._visible()[1:] if one is not omit]

    def traceback(self) -> str:
        """Return the traceback for storage, from the application's code, shortened in the middle if it is too long."""
        text = _attempt(lambda: _format_from_application(self._copy(), _MAX_FRAMES), "")
        return shorten(storable(redact(text)), MAX_TRACEBACK_CHARACTERS)

    def exception(self) -> BaseException:
        """Return the exception for ``exc_info``: the original if it is safe and printable, otherwise a copy."""
        return self._error if not self._sensitive and _attempt(self._is_safe, False) else self._copy()

    def _is_safe(self) -> bool:
        bool(self._error)  # logging tests its truth value
        "".join(format_exception(self._error)).encode()
        return all(self.filter(text) == text for one in self._attached for text in (str(one), *_notes(one)))

    def _line(self, error: BaseException) -> str:
        message = redact(" ".join(self._message(error).split()))[:MAX_MESSAGE_CHARACTERS]
        return storable(f"{type(_inner(error)).__name__[:MAX_MESSAGE_CHARACTERS]}: {message}")

    def _message(self, error: BaseException) -> str:
        if found := self._sensitive.get(id(error)):
            return found.message
        return self._filtered(lambda: error.message if isinstance(error, BaseExceptionGroup) else str(error))

    def _filtered(self, read: Callable[[], str]) -> str:
        try:
            return self.filter(read())
        except KeyboardInterrupt:
            raise
        except BaseException as problem:  # an application's class may do anything
            return f"{_UNAVAILABLE} ({type(problem).__name__})"

    def _visible(self) -> list[BaseException]:
        """Return the exception and the first `MAX_CAUSES` others that Python would print, breadth first."""
        found = {id(self._error): self._error}
        left = deque(found.values())
        while left:
            one = left.popleft()
            for other in (_predecessor(one), *_members(one)):
                if other is not None and id(other) not in found and len(found) <= MAX_CAUSES:
                    found[id(other)] = other
                    left.append(other)
        return list(found.values())

    def _copy(self) -> Exception:
        """Rebuild the visible exceptions with safe messages, as classes of the same names."""
        left = {id(one) for one in self._visible()}

        def build(error: BaseException) -> Exception:
            left.discard(id(error))
            members = [build(member) for member in _members(error) if id(member) in left]
            kind, message = type(_inner(error)), _bounded(self._message(error))
            stand_in = _stand_in(str(kind.__module__), kind.__qualname__, bool(members))
            copy = stand_in(message, members) if members else stand_in(message)
            for note in islice(_attempt(lambda: _notes(error), list[str]()), _MAX_NOTES):
                copy.add_note(_bounded(self._filtered(note.__str__)))
            if omitted := len(_members(error)) - len(members):
                copy.add_note(f"[{omitted:,} of its exceptions omitted]")
            if (before := _predecessor(error)) is not None and id(before) in left:
                is_cause = _attempt(lambda: _inner(error).__cause__ is before, False)
                setattr(copy, "__cause__" if is_cause else "__context__", build(before))
            frames: TracebackType | None = _attempt(lambda: error.__traceback__, None)
            return copy.with_traceback(frames)

        return build(self._error)


def trim_traceback(record: logging.LogRecord) -> bool:
    """A logging filter that starts the printed traceback at the application's code.

    It sets ``exc_text``, which formatters print. Error reporters read ``exc_info``, which stays complete.
    """
    if record.exc_info and (error := record.exc_info[1]) is not None:
        record.exc_text = _attempt(lambda: _format_from_application(error), None)
    return True


def _format_from_application(error: BaseException, max_frames: int = sys.maxsize) -> str:
    """Format an exception, its causes and its members, each from its first frame outside `_LIBRARIES`, if any."""
    root = TracebackException.from_exception(error, limit=sys.maxsize, compact=True)
    left = [(root, error)]
    while left:
        shown, one = left.pop()
        packages = (str(frame.f_globals.get("__name__")).partition(".")[0] for frame, _ in walk_tb(one.__traceback__))
        first = next((index for index, package in enumerate(packages) if package not in _LIBRARIES), 0)
        del shown.stack[: max(first, len(shown.stack) - max_frames)]
        for linked, original in ((shown.__cause__, one.__cause__), (shown.__context__, one.__context__)):
            if linked is not None and original is not None:
                left.append((linked, original))
        left += zip(shown.exceptions or (), _members(one), strict=False)
    return "".join(root.format()).rstrip()


def storable(text: str) -> str:
    """Escape NUL and lone surrogates, which PostgreSQL cannot store as text."""
    return text.replace("\x00", "\\x00").encode("utf-8", "backslashreplace").decode()


def shorten(text: str, characters: int) -> str:
    """Cut the middle out of a text longer than `characters`. Redact first, or part of a password could remain."""
    omitted, half = len(text) - characters, characters // 2
    return text if omitted <= 0 else f"{text[:half]}\n[{omitted:,} characters omitted]\n{text[-half:]}"


def _bounded(text: str) -> str:
    return storable(shorten(redact(text), _MAX_TEXT_CHARACTERS))


def _attempt(read: Callable[[], _T], default: _T) -> _T:
    """Return `default` if `read` fails: attributes of an application's exception may raise anything."""
    try:
        return read()
    except KeyboardInterrupt:
        raise
    except BaseException:
        return default


def _examine(error: BaseException) -> Sensitive | None:
    return None if isinstance(error, _StandIn) else _attempt(lambda: examine(error), _UNREADABLE)


def _inner(error: BaseException) -> BaseException:
    return error if isinstance(error, _StandIn) else _attempt(lambda: unwrap(error), error)


def _predecessor(error: BaseException) -> BaseException | None:
    """Return the cause or visible context. A wrapper and its driver error count as one exception."""
    inner = _inner(error)

    def read() -> BaseException | None:
        return inner.__cause__ if inner.__cause__ is not None or inner.__suppress_context__ else inner.__context__

    return _attempt(read, None)


def _members(error: BaseException) -> tuple[BaseException, ...]:
    return _attempt(lambda: tuple(error.exceptions) if isinstance(error, BaseExceptionGroup) else (), ())


def _notes(error: BaseException) -> list[str]:
    return [str(note) for note in getattr(error, "__notes__", ())]


def _attached(error: BaseException) -> list[BaseException]:
    """Return every exception reachable through chains, groups, arguments and attributes."""

    def neighbors(one: BaseException) -> Iterator[object]:
        yield from (one.__cause__, one.__context__, *_members(one))
        for value in (*one.args, *vars(one).values()):
            yield from value if isinstance(value, list | tuple) else (value,)

    found, left = {id(error): error}, [error]
    while left:
        for other in _attempt(lambda: list(neighbors(left.pop())), list[object]()):
            if isinstance(other, BaseException) and id(other) not in found:
                found[id(other)] = other
                left.append(other)
    return list(found.values())


@lru_cache(maxsize=256)
def _stand_in(module: str, name: str, is_group: bool) -> type[Exception]:
    """Return a class that prints like the original, whose constructor and `__str__` cannot be relied on."""
    bases = (ExceptionGroup, _StandIn) if is_group else (_StandIn,)
    return type(name.rpartition(".")[2], bases, {"__module__": module, "__qualname__": name})
