"""Remove passwords from log messages and stored errors.

`redact` matches the passwords that the settings register with `remember`, including encoded forms, and any value in
``://user:password@`` or ``password=…``.
"""

from __future__ import annotations

import json
import re
from typing import Final
from urllib.parse import quote

HIDDEN: Final = "***"

_QUOTED = r"""'(?:[^'\\]|\\.|'')*'|"(?:[^"\\]|\\.)*\""""
#: Each pattern captures the text before a password. URLs match up to the last @, because an @ in a password is not
#: always escaped as %40.
_PLACES: Final = (
    # In a server URL, a password may also contain slashes and quotes.
    re.compile(r"((?:postgres|redis|valkey)[\w+]{0,20}://[^\s:/'\"]*:)(?!\d+(?:/\w*)?['\"])\S{1,4096}(?=@)"),
    re.compile(r"(://[^\s:/@'\"]*:)[^\s/'\"]+(?=@)"),
    re.compile(rf"(pass(?:word|wd|phrase)\s*=\s*)(?:{_QUOTED}|[^\s&,;)'\"]+)", re.IGNORECASE),
    re.compile(rf"(pass(?:word|wd|phrase)['\"]\s*[:,]\s*b?)(?:{_QUOTED})", re.IGNORECASE),  # dict reprs, JSON and pairs
)
#: Trivial passwords such as `postgres` or `development`, which also occur in ordinary text.
_WORD: Final = re.compile(r".{0,5}|[a-z]{1,12}", re.DOTALL)

_known: dict[str, str] = {}  # password -> pattern
_rotated: dict[str, dict[str, str]] = {}  # the same per source, oldest first
#: Passwords retained per rotating source. Without a limit, each new token would slow down every log message.
_ROTATED_LIMIT: Final = 3
_pattern: re.Pattern[str] | None = None


def remember(password: object, source: str | None = None) -> None:
    """Register a password for `redact`, including its URL-encoded and escaped forms.

    Trivial passwords are redacted only in URLs and password fields.

    Args:
        source: Identifies a file or callback whose password rotates. Only its latest passwords are retained.
    """
    global _pattern
    if isinstance(password, bytes):
        password = password.decode(errors="replace")
    if not isinstance(password, str) or password in _known or _WORD.fullmatch(password):
        return
    if source is None:
        _known[password] = "".join(map(_written, password))
    elif password in (recent := _rotated.get(source, {})):
        return
    else:
        _rotated[source] = dict([*recent.items(), (password, "".join(map(_written, password)))][-_ROTATED_LIMIT:])
    patterns = [pattern for group in (_known.copy(), *_rotated.copy().values()) for pattern in group.values()]
    _pattern = re.compile("|".join(sorted(patterns, key=len, reverse=True)))


def redact(text: str) -> str:
    """Return `text` with passwords masked."""
    if _pattern is not None:
        text = _pattern.sub(HIDDEN, text)
    for place in _PLACES:
        text = place.sub(rf"\1{HIDDEN}", text)
    return text


def _written(character: str) -> str:
    """Return a pattern that matches a character and its encoded forms."""
    encoded = "".join(f"%{byte:02X}" for byte in character.encode(errors="replace"))
    forms = {character, json.dumps(character)[1:-1], repr(character)[1:-1], quote(character, safe="")}
    forms |= {"+"} if character == " " else {f"\\{character}"} if character in "'\"" else set()
    literal = sorted(map(re.escape, forms), key=len, reverse=True)
    return f"(?:(?i:{encoded})|{'|'.join(literal)})"
