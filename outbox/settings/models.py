"""Producer settings and the base class shared with consumers. Settings are frozen and validated on construction.

Keyword arguments override the environment: ``DATABASE_URL``, ``REDIS_URL``, and one ``OUTBOX_`` variable per field. The
environment is read on construction, never on import. Connection URLs contain passwords, so they never appear in errors,
reprs or logs. They can also be read from files, as with ``DATABASE_URL_FILE``.
"""

from __future__ import annotations

import os
import re
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

import psycopg
from psycopg.conninfo import conninfo_to_dict
from pydantic import AfterValidator, BeforeValidator, Field, SecretStr, ValidationError
from pydantic_settings import BaseSettings, NoDecode, SettingsConfigDict

from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES, TOPIC_PATTERN, check_topic, is_queue
from outbox.errors import InvalidEvent, SettingsError
from outbox.settings.redis_url import RedisAddress
from outbox.text.redaction import redact, remember

_SCHEMA = re.compile(r"[\w-][\w$ .-]*")
_KEY_PREFIX = r"[A-Za-z0-9._/:-]{0,100}"
_SECOND = 1.0


def check_schema(name: str) -> str:
    """Validate and return a schema name: letters, digits, ``_ - . $`` and spaces, at most 63 bytes.

    Raises:
        SettingsError: The name is invalid or starts with ``pg_``.
    """
    if not isinstance(name, str) or not _SCHEMA.fullmatch(name) or len(name.encode()) > 63:
        raise SettingsError(
            f"schema: must be letters, digits, '_', '-', '.', '$' or spaces, at most 63 bytes; is {name!r}"
        )
    if name.lower().startswith("pg_"):
        raise SettingsError(f"schema: names that start with pg_ are PostgreSQL's own; is {name!r}")
    return name


def check_role_prefix(prefix: str) -> str:
    """Validate and return a prefix for role and user names. Valid names never need quoting.

    Raises:
        SettingsError: The prefix is invalid.
    """
    if not re.fullmatch(r"(?!pg_)[a-z][a-z0-9_]{0,39}", prefix):
        raise SettingsError(
            f"prefix: must be up to 40 of a-z, 0-9 and _, and begin with a letter, not pg_; is {prefix!r}"
        )
    return prefix


def check_prefix(prefix: str) -> str:
    """Validate and return a Redis key prefix. Braces, for example, would split a queue's keys across cluster slots.

    Raises:
        SettingsError: The prefix is invalid.
    """
    if not isinstance(prefix, str) or not re.fullmatch(_KEY_PREFIX, prefix):
        raise SettingsError(f"prefix: must match {_KEY_PREFIX}, is {prefix!r}")
    return prefix


def database_address(url: str) -> str:
    """Normalize a PostgreSQL URL (including ``postgresql+psycopg://``) or ``key=value`` string for libpq.

    Raises:
        SettingsError: The URL is malformed. The message omits it because it may contain a password.
    """
    address = re.sub(r"^postgres(ql)?(\+\w+)?://", "postgresql://", url)
    try:
        parts = conninfo_to_dict(address)
    except psycopg.Error:
        raise SettingsError("DATABASE_URL: is not a PostgreSQL address (postgresql://user@host:port/name)") from None
    for password in (parts.get("password") or os.environ.get("PGPASSWORD"), parts.get("sslpassword")):
        remember(password)
    hosts = str(parts.get("host") or "").split(",")
    if any("@" in host[1:] and not host.startswith("/") for host in hosts):  # errors would leak part of the password
        raise SettingsError("DATABASE_URL: has an @ in the name of its host; one in a password is written %40")
    return address


def redis_address(url: str) -> str:
    """Validate and normalize a Redis or Valkey URL.

    Accepts ``redis://``, ``rediss://``, ``unix://``, ``redis+cluster://host:port,host:port`` and
    ``redis+sentinel://host:port,host:port/service/0``, the last two also as ``rediss+…``. ``valkey`` may replace
    ``redis`` in any scheme.

    Raises:
        SettingsError: The URL is malformed. The message omits it because it may contain a password.
    """
    address = re.sub(r"^valkey(s?(?:\+\w+)?)://", r"redis\1://", url)
    try:
        found = RedisAddress.parse(address)
    except ValueError as error:
        raise SettingsError(f"REDIS_URL: {error}") from None
    for options in (found.options, found.sentinel_options or {}):
        for name in ("password", "ssl_password"):
            remember(options.get(name))
    return address


def _secret(check: Any) -> Any:
    def validate(value: SecretStr) -> SecretStr:
        try:
            return SecretStr(check(value.get_secret_value()))
        except SettingsError as error:
            raise ValueError(str(error).partition(": ")[2]) from None

    return AfterValidator(validate)


def _schema(value: str) -> str:
    try:
        return check_schema(value)
    except SettingsError as error:
        raise ValueError(str(error).partition(": ")[2]) from None


def _lanes(value: object) -> object:
    if isinstance(value, str):
        pairs = [item.partition("=") for item in value.split(",") if item.strip()]
        if not all(sep and count.strip().isascii() and count.strip().isdigit() for _, sep, count in pairs):
            raise ValueError("must look like payments=8,orders=2")
        value = {topic.strip(): int(count) for topic, _, count in pairs}
    if isinstance(value, dict):
        for topic, count in value.items():
            try:
                check_topic(topic)
            except InvalidEvent:
                raise ValueError(f"a topic must match {TOPIC_PATTERN}, one is {topic!r}") from None
            if is_queue(topic):
                raise ValueError(f"a queue has no lanes, {topic} is one")
            if not isinstance(count, int) or not 1 <= count <= 1024:
                raise ValueError(f"a topic has 1 to 1024 lanes, {topic} is set to {count!r}")
    return value


DatabaseUrl = Annotated[SecretStr, _secret(database_address)]
RedisUrl = Annotated[SecretStr, _secret(redis_address)]
SchemaName = Annotated[str, AfterValidator(_schema)]
Lanes = Annotated[dict[str, int], NoDecode, BeforeValidator(_lanes)]


class Settings(BaseSettings):
    """Settings shared by the relay and consumers. Errors name the variable and the rule, and never show secrets.

    Raises:
        SettingsError: A value is missing, malformed or conflicts with another.
    """

    model_config = SettingsConfigDict(
        frozen=True, extra="forbid", hide_input_in_errors=True, populate_by_name=True, env_ignore_empty=True
    )

    # --- Servers

    #: PostgreSQL connection URL (`postgresql://`, or `postgresql+psycopg://` as for SQLAlchemy's `create_engine`) or
    #: libpq key=value string. No default.
    database_url: DatabaseUrl = Field(default=..., validation_alias="DATABASE_URL")
    #: Redis or Valkey URL of a server, a cluster or sentinels (docs/operations/cluster.md). No default.
    redis_url: RedisUrl = Field(default=..., validation_alias="REDIS_URL")
    #: Redis response timeout, in seconds, added to the duration of a blocking read. Together with
    #: `…_BACKOFF_MAX_SECONDS`, it bounds the time to resume after Redis recovers. Default 3.
    redis_timeout_seconds: float = Field(default=3 * _SECOND, gt=0, le=300)
    #: Maximum delay between retries while Redis or PostgreSQL is unavailable, in seconds. The delay grows from 0.05,
    #: with jitter. Default 1.
    backoff_max_seconds: float = Field(default=_SECOND, gt=0, le=60)
    #: Prefix for every Redis key, so that installations can share a server. Default: none.
    key_prefix: str = Field(
        default="",
        pattern=f"^{_KEY_PREFIX}$",
        validation_alias="OUTBOX_KEY_PREFIX",
    )
    #: Number of lanes (streams) per topic, selected by a hash of the key: `payments=8,orders=2`. It cannot be changed
    #: while the outbox retains events of the topic; use a new topic instead. Default: one lane each.
    lanes: Lanes = Field(default_factory=dict, validation_alias="OUTBOX_LANES")

    # --- Commands

    #: Make `outbox relay` and `consumer run` wait for unavailable servers, and refuse to start instead of logging a
    #: warning if a startup check finds an unsafe condition (docs/reference/doctor.md#startup-checks). Same as
    #: `--strict`. Default: no.
    strict: bool = False
    #: Port for `/livez`, `/readyz` and `/metrics` (docs/operations/monitoring.md). If the port is in use, the process
    #: continues working, logs `monitor_waits` and retries every 5 s. Default: none (disabled).
    http_port: int | None = Field(default=None, ge=1, le=65_535)
    #: Listen address. The endpoints are unauthenticated, so use `0.0.0.0` only in a container on a private network.
    #: Default 127.0.0.1.
    http_host: str = Field(default="127.0.0.1", min_length=1)
    #: Seconds without progress after which a loop counts as stalled and `/livez` fails. A handler's `timeout_seconds`
    #: applies instead if it is longer. Default 30.
    standstill_seconds: float = Field(default=30 * _SECOND, gt=0, le=86_400)

    #: Environment prefix, for error messages.
    prefix: ClassVar[str] = "OUTBOX_"

    def __init__(self, **values: Any) -> None:
        for field in ("database_url", "redis_url"):
            variable = self.variable(field)
            if field not in values and variable not in values and (address := address_from_environment(variable)):
                values[field] = address
        try:
            super().__init__(**values)
        except ValidationError as error:
            raise SettingsError("; ".join(self._explain(dict(item)) for item in error.errors())) from None

    def model_post_init(self, _context: Any) -> None:
        if self.http_port is not None and self.backoff_max_seconds >= self.standstill_seconds:
            longer, shorter = self.variable("standstill_seconds"), self.variable("backoff_max_seconds")
            raise SettingsError(f"{longer} must be longer than {shorter}: who waits for a server does not stand still")

    @classmethod
    def variable(cls, field: str) -> str:
        """The environment variable of a field."""
        alias = cls.model_fields[field].validation_alias
        return alias if isinstance(alias, str) else cls.prefix + field.upper()

    @classmethod
    def _explain(cls, item: dict[str, Any]) -> str:
        name = str(item["loc"][0]) if item["loc"] else ""
        shown = cls.variable(name) if name in cls.model_fields else name.upper()
        rule = item["msg"].removeprefix("Value error, ")
        if item["type"] == "missing":
            rule = _not_set(shown)
        return f"{shown}: {rule}" if name else rule


class RelaySettings(Settings):
    """Settings of `outbox relay`; environment prefix ``OUTBOX_``."""

    model_config = SettingsConfigDict(env_prefix="OUTBOX_")

    # --- Tables

    #: Schema of the outbox tables. Default `public`.
    schema_name: SchemaName = Field(default="public", validation_alias="OUTBOX_SCHEMA")
    #: Positions per outbox partition. Retention drops whole partitions. Default 1,000,000.
    partition_rows: int = Field(default=1_000_000, ge=1000, le=1_000_000_000)
    #: Empty partitions kept ahead of the newest position. Default 3.
    partitions_ahead: int = Field(default=3, ge=1, le=100)

    # --- Batching and polling

    #: Maximum events per batch. A batch takes one script call per stream, which blocks Redis for 7 to 10 µs per event.
    #: When events are spread over many streams, batches grow up to 10,000. Default 2000.
    batch_rows: int = Field(default=2000, ge=1, le=10_000)
    #: Payload limit per batch, in bytes. The event that reaches the limit is included. Default 4 MiB.
    batch_bytes: int = Field(default=4 * DEFAULT_MAX_PAYLOAD_BYTES, ge=1024, le=64 * DEFAULT_MAX_PAYLOAD_BYTES)
    #: Minimum and maximum outbox poll interval, in seconds. Within these bounds, the interval is a tenth of the idle
    #: time. An idle poll costs two index probes per partition. Defaults 0.002 and 0.1.
    poll_min_seconds: float = Field(default=0.002, gt=0, le=10)
    poll_max_seconds: float = Field(default=0.1, gt=0, le=60)
    #: Seconds between checks of the stream markers, which detect Redis data loss without waiting for the next event.
    #: Also the poll interval of a standby relay. Default 1.
    check_seconds: float = Field(default=_SECOND, gt=0, le=60)

    # --- Retention

    #: How long the outbox retains published and acknowledged events for replay, reconciliation and repair, in seconds.
    #: Consumers check their ledger retention against it. Events that a group has not acknowledged are retained longer,
    #: which also extends ledger retention. Default 7 days.
    retention_seconds: int = Field(default=7 * 86_400, ge=60, le=10 * 365 * 86_400)
    #: How long streams retain entries that every group has acknowledged, in seconds. It counts toward the required
    #: ledger retention, because a recreated group receives these entries again. Default 60.
    stream_keep_seconds: float = Field(default=60 * _SECOND, ge=0, le=365 * 86_400)
    #: Interval for recording group progress and trimming streams, in seconds. Default 5.
    trim_seconds: float = Field(default=5 * _SECOND, gt=0, le=3600)

    # --- Backpressure

    #: Number of unacknowledged entries above which the relay pauses a stream. Later events stay in the outbox, but up
    #: to three batches in flight are still published. Default 1,000,000.
    max_stream_length: int = Field(default=1_000_000, ge=1)
    #: Fraction of Redis `maxmemory` above which the relay pauses all streams. Use the same two limits on all relays of
    #: an outbox, or one with a higher limit resumes the streams that another paused. Default 0.8.
    max_memory_share: float = Field(default=0.8, gt=0, le=1)

    # --- Replicas and disks

    #: Number of replicas that must acknowledge a batch before the next is published (`WAIT`). See
    #: docs/reference/settings.md#waiting-for-replicas-and-disks. Default 0.
    wait_replicas: int = Field(default=0, ge=0, le=100)
    #: Whether a batch must also be on disk (`WAITAOF`: Redis 7.2 or newer, or Valkey): `local` on the primary, `all`
    #: also on `OUTBOX_WAIT_REPLICAS` replicas. Default `no`.
    wait_aof: Literal["no", "local", "all"] = "no"
    #: Timeout for `WAIT` and `WAITAOF`, in seconds. After a timeout, the relay backs off and waits again. Default 2.
    wait_timeout_seconds: float = Field(default=2 * _SECOND, ge=0.001, le=60)

    def model_post_init(self, context: Any) -> None:
        super().model_post_init(context)
        if self.poll_min_seconds > self.poll_max_seconds:
            raise SettingsError("OUTBOX_POLL_MIN_SECONDS must not be longer than OUTBOX_POLL_MAX_SECONDS")
        if self.wait_aof == "all" and not self.wait_replicas:
            raise SettingsError(
                "OUTBOX_WAIT_AOF is all, but OUTBOX_WAIT_REPLICAS is 0: say of how many, or set it to local"
            )


class DashboardSettings(RelaySettings):
    """Settings of `outbox dashboard`. The inherited relay settings select the outbox to display."""

    # --- Web interface

    #: Login token, at least 16 characters. Default: generated at startup and printed with the URL.
    dashboard_token: Annotated[SecretStr, Field(min_length=16)] | None = None
    #: Listen address (``--host``). The dashboard does not support TLS; use an HTTPS proxy for remote access. Default
    #: ``127.0.0.1`` (local access only).
    dashboard_host: str = Field(default="127.0.0.1", min_length=1)
    #: Listen port (``--port``); 0 selects a free port. Default 8650.
    dashboard_port: int = Field(default=8650, ge=0, le=65_535)
    #: External URL, if it differs from the host and port, as behind a proxy: ``https://ops.example.com/outbox``.
    #: Requests are accepted only for this host name, ``localhost`` and IP addresses. Default: none.
    dashboard_url: str | None = Field(default=None, pattern=r"^https?://[A-Za-z0-9.-]+(:\d{1,5})?(/[\w./-]*)?$")
    #: Reject all changes (``--read-only``). Default: no.
    dashboard_read_only: bool = False


#: Variables that commands or tests read directly.
_OTHERS = frozenset(
    {
        "OUTBOX_DATABASE_URL",
        "OUTBOX_DATABASE_URL_FILE",
        "OUTBOX_TEST_CONTAINERS",
        "OUTBOX_LOG_FORMAT",
        "CONSUMER_LOG_FORMAT",
    }
)
#: Variables that Kubernetes injects for a service whose name matches a settings prefix.
_KUBERNETES = re.compile(r".*_SERVICE_(HOST|PORT(_\w+)?)|.*_PORT(_\d+_(TCP|UDP|SCTP)(_\w+)?)?")


def unknown_variables(*read: type[Settings]) -> dict[str, str | None]:
    """Find misspelled settings: variables that have the prefix of a class in `read` but match no field.

    Each maps to the closest valid name, or None.
    """
    documented = {settings.variable(field) for settings in read for field in settings.model_fields}
    known = (
        documented | _OTHERS | {settings.prefix + field.upper() for settings in read for field in settings.model_fields}
    )
    known |= {DashboardSettings.variable(field) for field in DashboardSettings.model_fields}  # shared prefix
    ours = tuple(settings.prefix for settings in read)
    names = {name: name.upper() for name in sorted(os.environ)}  # settings are case-insensitive
    return {
        name: _nearest(upper, sorted(documented))
        for name, upper in names.items()
        if upper.startswith(ours) and upper not in known and not _KUBERNETES.fullmatch(upper)
    }


def _nearest(name: str, documented: list[str]) -> str | None:
    rest = name.partition("_")[2]
    by_rest = {each.partition("_")[2]: each for each in documented}
    if rest in by_rest:  # wrong prefix
        return by_rest[rest]
    if near := get_close_matches(name, documented, 1, cutoff=0.8):
        return near[0]
    return next((by_rest[each] for each in get_close_matches(rest, by_rest, 1, cutoff=0.8)), None)


def address_from_environment(variable: str) -> str | None:
    """Return a connection URL from `variable` or the file named by ``…_FILE``, or None if neither is set.

    Raises:
        SettingsError: Both are set, or the file is empty or unreadable.
    """
    value, file = os.environ.get(variable), os.environ.get(f"{variable}_FILE")
    if not file:
        return value or None
    if value:
        raise SettingsError(f"{variable} and {variable}_FILE are both set: unset one of them")
    try:
        text = Path(file).read_text().removesuffix("\n").removesuffix("\r")
    except UnicodeDecodeError:
        raise SettingsError(f"{variable}_FILE: {redact(repr(file))} is not a text file") from None
    except OSError as error:
        raise SettingsError(f"{variable}_FILE: cannot read {redact(repr(file))}: {error.strerror}") from None
    if not text.strip():
        raise SettingsError(f"{variable}_FILE: {redact(repr(file))} is empty; it is to hold the address")
    return text


def _not_set(variable: str) -> str:
    example = {"DATABASE_URL": "postgresql://app@localhost/app", "REDIS_URL": "redis://localhost:6379/0"}.get(variable)
    return (
        f"is not set (as in: export {variable}={example}; for servers to try with: outbox dev)"
        if example
        else "is not set"
    )


def database_url_from_environment() -> str:
    """Read ``DATABASE_URL`` or ``DATABASE_URL_FILE``, for commands that need no other settings.

    Raises:
        SettingsError: The URL is missing or malformed.
    """
    url = address_from_environment("DATABASE_URL")
    if not url:
        raise SettingsError(f"DATABASE_URL: {_not_set('DATABASE_URL')}")
    return database_address(url)
