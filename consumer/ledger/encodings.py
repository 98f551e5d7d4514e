"""Escape the characters that the database's encoding lacks, so that a failure can always be recorded.

An event's key or an exception's message can contain any character. The event itself is stored as bytes, unchanged.
"""

from __future__ import annotations

import codecs
from typing import Any, Final, TypeVar, cast

from consumer.ledger.statements import Connection, execute

_T = TypeVar("_T")
#: A ``SQL_ASCII`` server stores any bytes. The names are bytes, as a ``SQL_ASCII`` client would return them anyway.
_ENCODINGS: Final = """
    SELECT convert_to(name, 'SQL_ASCII')
    FROM unnest(ARRAY[current_setting('client_encoding'), nullif(current_setting('server_encoding'), 'SQL_ASCII')]) name
    WHERE name <> 'UTF8'
"""


def escape_for(connection: Connection, value: _T) -> _T:
    """Escape the strings in a value, or in its lists and dictionaries. Asks the server only if one is not ASCII."""
    if _escape(value, "ascii") == value:
        return value
    for (name,) in execute(connection, _ENCODINGS):
        value = _escape(value, _codec(bytes(name).decode()))
    return value


def server_encoding(connection: Connection) -> str:
    """Return the database's encoding, without a round trip."""
    return connection.info.parameter_status("server_encoding") or "UTF8"


def escape_for_server(encoding: str, value: _T) -> _T:
    """Like `escape_for`, for a statement that is built without its connection, whose client encoding is no narrower."""
    if encoding == "SQL_ASCII":
        return value
    return cast(_T, _escape(value, _codec(encoding)))


def _escape(value: Any, codec: str) -> Any:
    if isinstance(value, dict):
        return {name: _escape(member, codec) for name, member in value.items()}
    if isinstance(value, list):
        return [_escape(member, codec) for member in value]
    if isinstance(value, str) and not value.isascii():
        return value.encode(codec, "backslashreplace").decode(codec)
    return value


def _codec(encoding: str) -> str:
    """Return Python's name for an encoding of PostgreSQL, or ASCII, which all of them include."""
    try:
        return codecs.lookup(encoding.replace("WIN", "cp").replace("KOI8", "koi8_")).name
    except LookupError:
        return "ascii"
