"""Locate the credentials in a connection URL before a driver parses it.

Drivers end the credentials at the first ``/`` or ``@``, and print the rest of the password in errors about the host,
port or database. Errors raised here and by the callers never quote text that could belong to a password.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Final
from urllib.parse import quote

_HOST: Final = r"(?:\[[^\]@/]*\]|[^\[\]:@/?#,]*)(?::\d*)?"
_HOSTS: Final = rf"{_HOST}(?:,{_HOST})*"
_BEFORE_OPTIONS: Final = re.compile(rf"(?:[^@/]*@{_HOSTS}|.*:.*@{_HOSTS}|{_HOSTS})(?:/[^@?]*)?", re.DOTALL)
#: Credentials that also read as a host and a path, with the @ in the path.
_AMBIGUOUS: Final = re.compile(rf"{_HOSTS}/|.*@.*[/?#]", re.DOTALL)
_STRAY_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")

ESCAPES: Final = "in a user name, password or database name, write @ as %40, / as %2F, ? as %3F, # as %23 and % as %25"


def escape_credentials(url: str, options: Collection[str]) -> str:
    """Percent-encode the reserved characters in the credentials of a URL, except for ``@``.

    Args:
        options: Known query options. An ``@`` after one of them does not end the credentials.

    Raises:
        ValueError: The end of the credentials is ambiguous, or the port is not a number.
    """
    scheme, separator, rest = url.partition("://")
    starts = (found.start() for found in re.finditer(r"\?(\w+)=", rest) if found[1] in options)
    end = next((start for start in starts if _BEFORE_OPTIONS.fullmatch(rest[:start])), len(rest))
    credentials, at, location = rest[:end].rpartition("@")
    if ":" not in credentials and "/" in credentials:  # no password: the @ is in a path
        return url
    if _AMBIGUOUS.match(credentials):
        raise ValueError(f"the end of the password is ambiguous; {ESCAPES}")
    if not re.match(rf"{_HOSTS}(?:[/?#]|\Z)", location):
        raise ValueError(f"the port is not a number, or @host is missing after the password; {ESCAPES}")
    escaped = quote(_STRAY_PERCENT.sub("%25", credentials), safe="%:@!$&'()*+;=", errors="surrogateescape")
    return f"{scheme}{separator}{escaped}{at}{location}{rest[end:]}"


def describe_option(names: Sequence[str], index: int) -> str:
    """Name an option for an error message, unless it could be the remainder of a password that contains ``&``."""
    if any("password" in name.lower() for name in names[:index]):
        return "an option after the password (write & in a password as %26)"
    return f"the option {names[index]}" if re.fullmatch(r"[\w.-]{1,50}", names[index]) else f"option {index + 1}"
