"""Load ``.env`` files with python-dotenv, so that they mean the same to the commands as to the application."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Sequence
from pathlib import Path

from dotenv import load_dotenv
from dotenv.parser import parse_stream

from outbox.errors import SettingsError
from outbox.settings.values import clean

#: Variables that commands or libpq read without a settings class.
_READ_DIRECTLY = re.compile(
    r"(OUTBOX|CONSUMER)_(SCHEMA|KEY_PREFIX|LOG_FORMAT)|PG(HOST|HOSTADDR|PORT|DATABASE|USER|SERVICE|SSLMODE)"
)


def load_environment(files: Sequence[Path]) -> None:
    """Add the variables in `files` to the environment. Existing variables take precedence, then later files.

    Raises:
        SettingsError: A file is unreadable or has a malformed line. The message omits the line's text.
    """
    if files:
        try:
            load_dotenv(stream=io.StringIO("\n".join(map(_read, files))))
        except UnicodeEncodeError as error:
            raise SettingsError(
                f"--env-file: the locale's encoding, {error.encoding}, cannot represent a value; set PYTHONUTF8=1"
            ) from None
    for name in filter(_READ_DIRECTLY.fullmatch, list(os.environ)):
        os.environ[name] = clean(os.environ[name])


def _read(file: Path) -> str:
    try:
        text = file.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise SettingsError(f"--env-file: cannot read {str(file)!r}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise SettingsError(f"--env-file: line {line} of {str(file)!r} is not UTF-8; save the file as UTF-8") from None
    _refuse_malformed_lines(file, text)
    return text


def _refuse_malformed_lines(file: Path, text: str) -> None:
    """python-dotenv only logs a line that it cannot parse, and accepts almost any text as a name."""
    for binding in parse_stream(io.StringIO(text)):
        source = binding.original.string
        if binding.error or "\0" in source or not re.fullmatch(r"[\w.-]*", binding.key or ""):
            line = binding.original.line + source[: -len(source.lstrip())].count("\n")
            raise SettingsError(
                f"--env-file: line {line} of {str(file)!r} is not NAME=value; check its quotes, "
                "remove invisible characters such as a byte order mark, and save the file as UTF-8"
            )
