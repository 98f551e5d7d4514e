"""Separate the row values in database and validation errors from the text that is safe to show.

Libraries are recognized by module name, so that importing this module imports none of them.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final

from outbox.text.redaction import HIDDEN

_WORD: Final = re.compile(r"[^\W_]+")
#: From the first quotation mark to the last, because values can contain them. Covers PostgreSQL's translations.
_QUOTED: Final = re.compile(r'["«»„“”「](?:.*["«»“”」]|.*)', re.DOTALL)
#: The part of a message that can hold values: it starts at a quotation mark, a parenthesis or a colon.
_VALUE_PART: Final = re.compile(r"""["'«»„“”「(].*["'«»“”」)]|[:：].*""", re.DOTALL)  # noqa: RUF001 - CJK colon
#: SQLSTATE classes whose primary messages quote only the names of database objects.
_NAMES_ONLY: Final = ("08", "0A", "21", "23", "25", "26", "28", "2B", "3D", "3F", "40", "42", "44", "53", "55", "57")
_SYNTAX_ERROR: Final = "42601"  # quotes the statement, or the input of a type such as tsquery
#: Data exceptions whose messages contain no value in any language: too long, null, division by zero, length mismatch.
_VALUE_FREE: Final = ("22001", "22004", "22012", "22026")
#: The value-free part of other data exceptions. Messages that do not match, including translations, are withheld.
_DATA_EXCEPTION: Final = re.compile(
    r"(?:smallint|integer|bigint|money|date|time|timestamp|interval|date/time field value|value) out of range"
    r"|numeric field overflow|invalid input syntax for type [a-z ]+|invalid input value for enum [\w.]+"
    r"|malformed \w+ literal|invalid byte sequence for encoding \"\w+\"|unsupported Unicode escape sequence"
    r"|invalid regular expression|cannot (?:extract elements from|cast jsonb \w+ to type) [a-z ]+"
    r"|(?:value )?\*\*\* is out of range for type [a-z ]+"
)
#: Matches end where values begin in the text of an error that is no longer attached to the exception.
_VALUES_FOLLOW: Final = re.compile(
    r"\((?:psycopg2?\.errors|builtins)\.\w+\)(?= )|Original exception was:|\[(?:SQL|parameters):|input_value="
    r"|(?:\b|\\n)(?:DETAIL|CONTEXT|QUERY|LINE \d+):(?= )|(?:\n|\\n)[^\W\da-z_]{2,20} ?:(?=  )"
    r"|\)=(?=\()|Failing row contains|at or near(?= \\?\")|expected a number but got"
    r"|(?:invalid input (?:syntax|value) for [\w. ]{1,80}|malformed \w+ literal|field value out of range|in tsquery):"
)
#: Limits on the parameters or inputs that are examined, per error.
_MAX_VALUES, _MAX_VALUE_CHARACTERS = 10_000, 10_000
_MAX_VALIDATION_ERRORS: Final = 5
#: Smaller integers in the location of a validation error are taken for list indexes.
_MAX_INDEX: Final = 1000
#: Leading characters by which a shortened copy of an error's text is recognized.
_ANCHOR: Final = 12


@dataclass(frozen=True, slots=True)
class Sensitive:
    """An error whose text can contain row values.

    Attributes:
        message: A description without values.
        texts: The forms in which another exception's message may include the error.
        values: The values, or containers of them.
    """

    message: str
    texts: tuple[str, ...]
    values: tuple[object, ...]


def unwrap(error: BaseException) -> BaseException:
    """Return the error inside SQLAlchemy's or Django's wrapper, or else the error itself."""
    inner = None
    if _is_a(error, "sqlalchemy.exc", "StatementError"):
        inner = getattr(error, "orig", None)
    elif type(error).__module__ == "django.db.utils":  # subclasses elsewhere are not wrappers
        inner = error.__cause__
    return inner if isinstance(inner, BaseException) else error


def examine(error: BaseException) -> Sensitive | None:
    """Return the safe message and the values of a database or pydantic error, or None for any other error."""
    inner: Any = unwrap(error)
    parameters = getattr(error, "params", None) if inner is not error else None
    if _is_a(inner, "pydantic_core", "ValidationError"):
        found = inner.errors(include_url=False)
        return Sensitive(
            _validation_message(inner.title, found), _texts(error), (parameters, [item["input"] for item in found])
        )
    if diag := _diagnostics(inner):
        parts = tuple(filter(None, (diag.message_detail, diag.message_hint, diag.context)))
        message = _postgres_message(inner, diag)
        primary = diag.message_primary or str(inner)
        quoting = parts if message == primary else (primary, *parts)
        values = [value for text in quoting for value in _VALUE_PART.findall(text)]
        return Sensitive(message, (*_texts(error), *quoting), (values, parameters))
    if inner is not error:  # a type's conversion failed, or another driver did
        message = "the statement failed; the message is withheld because it can contain row values"
        return Sensitive(message, _texts(error), (_VALUE_PART.findall(str(inner)), parameters))
    return None


class ValueFilter:
    """Removes the values of `errors` from other text, such as the message of an exception that wraps one of them."""

    def __init__(self, errors: Iterable[Sensitive]) -> None:
        self._errors = list(errors)
        texts = {text: error.message for error in self._errors for text in error.texts if text}
        self._replacements = sorted(texts.items(), key=lambda pair: -len(pair[0]))
        self._words: set[str] | None = None

    def __call__(self, text: str) -> str:
        for original, message in self._replacements:
            text = text.replace(original, message)
        for original, message in self._replacements:
            text = _cut_partial_copy(text, original, message)
        if found := _VALUES_FOLLOW.search(text):
            text = f"{text[: found.end()]} {HIDDEN}"
        if self._words is None:
            shown = _words([error.message for error in self._errors])
            self._words = set().union(*(_words(error.values) for error in self._errors)) - shown
        return _hide(text, self._words)


def _diagnostics(error: Any) -> Any:
    """Return the fields of a PostgreSQL driver's error under psycopg's names, or None for any other error."""
    if any(_is_a(error, driver, "Error") for driver in ("psycopg", "psycopg2")):
        return error.diag
    native = error.__cause__ if _is_a(error, "sqlalchemy.dialects.postgresql.asyncpg", "Error") else error
    if not (native and _is_a(native, "asyncpg", "PostgresError") and native.severity):  # otherwise not the server's
        return None
    return SimpleNamespace(
        sqlstate=native.sqlstate, message_primary=native.message, message_detail=native.detail,
        message_hint=native.hint, context=native.context, source_function=native.server_source_function,
    )  # fmt: skip


def _postgres_message(error: Any, diag: Any) -> str:
    state, primary = diag.sqlstate or getattr(error, "sqlstate", None), diag.message_primary
    if not state:  # raised by the driver, which quotes the values that it cannot convert
        is_data_error = any(kind.__name__ == "DataError" for kind in type(error).__mro__)
        return re.sub(r"""(?s)['"].*""", HIDDEN, str(error)) if is_data_error else str(error)
    if not primary:
        return f"SQLSTATE {state}"
    unquoted = _QUOTED.sub(HIDDEN, primary)
    if diag.source_function == "exec_stmt_raise":  # PL/pgSQL's RAISE can interpolate any value, unquoted
        location = (diag.context or "PL/pgSQL").partition("\n")[0]
        return f"SQLSTATE {state} in {location}"
    if state.startswith("22") and state not in _VALUE_FREE:
        known = _DATA_EXCEPTION.match(primary) or _DATA_EXCEPTION.match(unquoted)
        return f"{known.group()} (SQLSTATE {state})" if known else f"SQLSTATE {state}"
    # The context of an error in a parameter's input ends with its number, in any language.
    if state == _SYNTAX_ERROR or re.search(r"\$\d+(?: = '.*')?$", diag.context or ""):
        return unquoted
    return str(primary) if state.startswith(_NAMES_ONLY) else unquoted


def _validation_message(title: str, errors: list[Any]) -> str:
    """List locations and error types. pydantic's messages are omitted, because some quote the input."""
    first = errors[:_MAX_VALIDATION_ERRORS]
    fields = _declared_fields()

    def location(parts: Iterable[str | int]) -> str:  # the keys of a dictionary are values
        shown = (
            part if part in fields or (isinstance(part, int) and 0 <= part < _MAX_INDEX) else HIDDEN for part in parts
        )
        return ".".join(map(str, shown)) or "input"

    listed = [f"{location(item['loc'])}: {item['type']}" for item in first]
    more = f" and {len(errors) - len(listed)} more" if len(errors) > len(listed) else ""
    return f"invalid {title} ({', '.join(listed)}{more})"


def _declared_fields() -> set[str | None]:
    """Return the field names and aliases of all pydantic models, because an error does not refer to its model."""
    from pydantic import BaseModel

    names: set[str | None] = set()
    models = BaseModel.__subclasses__()
    while models:
        model = models.pop()
        models += model.__subclasses__()
        for name, field in model.model_fields.items():
            names.update((name, field.alias))
    return names


def _is_a(error: BaseException, package: str, name: str) -> bool:
    return any(
        kind.__name__ == name and f"{kind.__module__}.".startswith(f"{package}.") for kind in type(error).__mro__
    )


def _texts(error: BaseException) -> tuple[str, ...]:
    """Return the error's text as `str` gives it, on one line, and escaped as in `repr` or JSON."""
    plain = [text for one in (error, unwrap(error)) for text in (str(one), *one.args[:1]) if isinstance(text, str)]
    forms = ((text, " ".join(text.split()), repr(text)[1:-1], json.dumps(text)[1:-1]) for text in set(plain))
    return tuple({form for group in forms for form in group})


def _cut_partial_copy(text: str, original: str, message: str) -> str:
    """Cut `text` where a shortened or altered copy of `original` goes beyond the safe `message`."""
    safe = next((n for n, (a, b) in enumerate(zip(original, message, strict=False)) if a != b), len(message))
    start = text.find(original[: max(_ANCHOR, safe + 2)]) if len(original) > max(_ANCHOR, safe + 2) else -1
    return text if start < 0 else text[:start] + message


def _words(values: object) -> set[str]:
    """Return the case-folded words of all values, also as they appear when escaped."""
    words: set[str] = set()
    for value in islice(_scalars(values, depth=8), _MAX_VALUES):
        text = str(value)[:_MAX_VALUE_CHARACTERS]
        words.update(_WORD.findall(f"{text} {text!a} {json.dumps(text)}".casefold()))
    return words


def _scalars(value: object, depth: int) -> Iterator[object]:
    value = getattr(value, "obj", value) if type(value).__module__.startswith("psycopg.") else value  # Jsonb
    if depth and isinstance(value, Mapping | list | tuple | set):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _scalars(item, depth - 1)
    elif value is not None:
        yield value


def _hide(text: str, words: set[str]) -> str:
    return _WORD.sub(lambda word: HIDDEN if word.group().casefold() in words else word.group(), text)
