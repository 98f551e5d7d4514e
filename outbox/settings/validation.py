"""Validation of names, lanes and connection URLs, using `database_url` and `redis_url`."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Annotated
from urllib.parse import unquote

from pydantic import AfterValidator, BeforeValidator, SecretStr
from pydantic_settings import NoDecode

from outbox.envelope import TOPIC_PATTERN, check_topic, is_queue
from outbox.envelope.validation import OUTBOX_NAME_PATTERN
from outbox.errors import InvalidEvent, SettingsError
from outbox.settings import database_url, redis_url
from outbox.settings.credentials import ConnectionUrl, PasswordCallback, source_of
from outbox.settings.schema_name import check_schema
from outbox.settings.values import clean
from outbox.text.redaction import remember

KEY_PREFIX_PATTERN = r"[A-Za-z0-9._/:-]{0,100}"


def check_role_prefix(prefix: str) -> str:
    """Validate and return a prefix for role and user names. Valid names never need quoting.

    Raises:
        SettingsError: The prefix is invalid.
    """
    if not re.fullmatch(r"(?!pg_)[a-z][a-z0-9_]{0,39}", prefix):
        raise SettingsError(
            f"prefix: must be up to 40 of a-z, 0-9 and _, and begin with a letter, not pg_; got {prefix!r}"
        )
    return prefix


def check_prefix(prefix: str) -> str:
    """Validate and return a Redis key prefix. Braces, for example, would split a queue's keys across cluster slots.

    Raises:
        SettingsError: The prefix is invalid.
    """
    if not isinstance(prefix, str) or not re.fullmatch(KEY_PREFIX_PATTERN, prefix):
        raise SettingsError(f"prefix: must match {KEY_PREFIX_PATTERN}, got {prefix!r}")
    return prefix


def database_address(url: str) -> str:
    """Normalize a PostgreSQL URL (including ``postgresql+psycopg://``) or ``key=value`` string for libpq.

    Raises:
        SettingsError: The URL is malformed. The message omits it because it may contain a password.
    """
    try:
        address, parts = database_url.parse(clean(url))
    except ValueError as error:
        raise SettingsError(f"DATABASE_URL: {error}") from None
    for password in (parts.get("password") or os.environ.get("PGPASSWORD"), parts.get("sslpassword")):
        remember(password)
    return ConnectionUrl.of(address, source_of(url))


def redis_address(url: str) -> str:
    """Validate and normalize a Redis or Valkey URL.

    Accepts ``redis://``, ``rediss://``, ``unix://``, ``redis+cluster://host:port,host:port`` and
    ``redis+sentinel://host:port,host:port/service/0``, the last two also as ``rediss+…``. ``valkey`` may replace
    ``redis`` in any scheme.

    Raises:
        SettingsError: The URL is malformed. The message omits it because it may contain a password.
    """
    try:
        address = redis_url.normalize(clean(url))
        found = redis_url.RedisAddress.parse(address)
    except ValueError as error:
        raise SettingsError(f"REDIS_URL: {error}") from None
    for options in (found.options, found.sentinel_options or {}):
        for name in ("password", "ssl_password"):
            remember(options.get(name))
    return ConnectionUrl.of(address, source_of(url))


def check_callback(callback: PasswordCallback | str | None) -> PasswordCallback | str | None:
    """Validate and return a password callback. A ``module:name`` is imported on first use.

    Raises:
        ValueError: The name is malformed.
    """
    if isinstance(callback, str) and not re.fullmatch(r"[\w.]+:[\w.]+", callback):
        raise ValueError("must name a function as module:name")
    return callback


def _validated(check: Callable[[str], str], value: str) -> str:
    """Apply `check` as a pydantic validator. The error omits the variable's name, which `Settings` adds."""
    try:
        return check(value)
    except SettingsError as error:
        raise ValueError(str(error).partition(": ")[2]) from None


def _secret(check: Callable[[str], str]) -> AfterValidator:
    return AfterValidator(lambda value: SecretStr(_validated(check, value.get_secret_value())))


def _outbox_name(value: str | None) -> str | None:
    if value is not None and not re.fullmatch(OUTBOX_NAME_PATTERN, value):
        raise ValueError(f"must be 1 to 63 of A-Z, a-z, 0-9 and ._-, beginning with a letter or digit; got {value!r}")
    return value


def _parse_lanes(text: str) -> dict[str, int]:
    lanes: dict[str, int] = {}
    for item in filter(str.strip, text.split(",")):
        topic, _, count = map(str.strip, item.partition("="))
        if not (count.isascii() and count.isdigit()):
            raise ValueError("must look like payments=8,orders=2")
        if lanes.setdefault(topic, int(count)) != int(count):
            raise ValueError(f"topic {topic!r} is given both {lanes[topic]} and {count} lanes; list it once")
    return lanes


def _lanes(value: object) -> object:
    if isinstance(value, str):
        value = _parse_lanes(value)
    if isinstance(value, dict):
        for topic, count in value.items():
            try:
                check_topic(topic)
            except InvalidEvent:
                raise ValueError(f"a topic must match {TOPIC_PATTERN}, got {topic!r}") from None
            if is_queue(topic):
                raise ValueError(f"{topic} is a queue, and a queue has no lanes")
            if not isinstance(count, int) or not 1 <= count <= 1024:
                raise ValueError(f"a topic has 1 to 1024 lanes, {topic} is set to {count!r}")
    return value


def _consumer_databases(value: object) -> object:
    """Split a list of URLs into pairs of a URL and its ``schema`` option, which libpq does not have."""
    if not isinstance(value, str):
        return value
    pairs = []
    for url in re.split(r"[\s,]+(?=[\w+:]+://)", value.strip(", \n")):
        location, _, query = url.rpartition("?")
        options = query.split("&") if location else []
        schemas = [option for option in options if option.startswith("schema=")]
        if len(set(schemas)) > 1:
            raise ValueError("a URL has several schema options; list the URL once for each schema")
        if schemas:
            url = f"{location}?{'&'.join(option for option in options if option not in schemas)}".removesuffix("?")
        pairs.append((url, unquote(schemas[-1].removeprefix("schema=")) if schemas else None))
    return pairs


DatabaseUrl = Annotated[SecretStr, _secret(database_address)]
RedisUrl = Annotated[SecretStr, _secret(redis_address)]
Callback = Annotated[PasswordCallback | str | None, AfterValidator(check_callback)]
SchemaName = Annotated[str, AfterValidator(lambda value: _validated(check_schema, value))]
ConsumerDatabaseUrls = Annotated[
    tuple[tuple[DatabaseUrl, SchemaName | None], ...], NoDecode, BeforeValidator(_consumer_databases)
]
Lanes = Annotated[dict[str, int], NoDecode, BeforeValidator(_lanes)]
OutboxName = Annotated[str | None, AfterValidator(_outbox_name)]
