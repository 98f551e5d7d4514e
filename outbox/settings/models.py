"""The settings classes. Field comments are the source of the settings reference."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, SecretStr, ValidationError, ValidationInfo, ValidatorFunctionWrapHandler, field_validator
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings, EnvSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict

from outbox.envelope import DEFAULT_MAX_PAYLOAD_BYTES
from outbox.errors import SettingsError
from outbox.settings.credentials import ConnectionUrl, CredentialSource, source_of
from outbox.settings.environment import address_from_environment, is_service_address, not_set_message
from outbox.settings.validation import (
    KEY_PREFIX_PATTERN,
    Callback,
    ConsumerDatabaseUrls,
    DatabaseUrl,
    Lanes,
    OutboxName,
    RedisUrl,
    SchemaName,
)
from outbox.settings.values import clean, duration, ungrouped

_SECOND = 1.0


class _Environment(EnvSettingsSource):
    """Environment variables without enclosing quotes and whitespace.

    An empty value counts as unset, and so does the address of a Kubernetes Service.
    """

    def prepare_field_value(self, field_name: str, field: FieldInfo, value: Any, value_is_complex: bool) -> Any:
        if is_service_address(f"{self.env_prefix}{field_name}".upper()):
            return None
        cleaned = clean(value) or None if isinstance(value, str) else value
        return super().prepare_field_value(field_name, field, cleaned, value_is_complex)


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
    #: libpq key=value string. Optional if `PGHOST`, `PGDATABASE` or `PGSERVICE` is set, and for `consumer run`,
    #: `consumer doctor`, `consumer reconcile` and `BackgroundServices` if a consumer has a `database`. No default.
    database_url: DatabaseUrl = Field(default=..., validation_alias="DATABASE_URL")
    #: Redis or Valkey URL of a server, a cluster or sentinels (docs/operations/cluster.md). No default.
    redis_url: RedisUrl = Field(default=..., validation_alias="REDIS_URL")
    #: Function (`module:name`) that returns the password for each new PostgreSQL connection
    #: (docs/reference/settings.md#rotating-credentials). Default: none.
    database_password_callback: Callback = Field(default=None, validation_alias="DATABASE_PASSWORD_CALLBACK")
    #: Function that returns the password for each new Redis connection. Default: none.
    redis_password_callback: Callback = Field(default=None, validation_alias="REDIS_PASSWORD_CALLBACK")
    #: Redis response timeout, in seconds, added to the duration of a blocking read. Together with
    #: `…_BACKOFF_MAX_SECONDS`, it bounds the time to resume after Redis recovers. Default 3.
    redis_timeout_seconds: float = Field(default=3 * _SECOND, gt=0, le=300)
    #: Maximum delay between retries while Redis or PostgreSQL is unavailable, in seconds. The delay grows from 0.05,
    #: with jitter. Default 1.
    backoff_max_seconds: float = Field(default=_SECOND, gt=0, le=60)
    #: Prefix for every Redis key, so that installations can share a server. Default: none.
    key_prefix: str = Field(
        default="",
        pattern=f"^{KEY_PREFIX_PATTERN}$",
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
    #: Seconds without progress after which a loop counts as stalled and `/livez` fails. A handler that runs this long,
    #: and beyond its `timeout_seconds`, only counts as slow (docs/operations/monitoring.md#health). Default 30.
    standstill_seconds: float = Field(default=30 * _SECOND, gt=0, le=86_400)

    #: Environment prefix, for error messages.
    prefix: ClassVar[str] = "OUTBOX_"

    def __init__(self, **values: Any) -> None:
        sources: dict[str, CredentialSource | None] = {}
        for server in ("database", "redis"):
            field, variable = f"{server}_url", self.variable(f"{server}_url")
            if field not in values and variable not in values and (address := address_from_environment(variable)):
                values[field] = address
            given = values.get(field, values.get(variable))
            sources[server] = source_of(given.get_secret_value() if isinstance(given, SecretStr) else given)
        try:
            super().__init__(**values)
        except ValidationError as error:
            raise SettingsError("; ".join(self._explain(dict(item)) for item in error.errors())) from None
        for server, source in sources.items():
            field, callback = f"{server}_url", getattr(self, f"{server}_password_callback")
            # A URL that has a source keeps its own callback: the environment's may be for another server.
            if callback and (source is None or f"{server}_password_callback" in values):
                source = replace(source or CredentialSource(self.variable(field)), callback=callback)
            url = ConnectionUrl.of(getattr(self, field).get_secret_value(), source)
            object.__setattr__(self, field, SecretStr(url))  # the model is frozen

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return init_settings, _Environment(settings_cls), dotenv_settings, file_secret_settings

    @field_validator("*", mode="before")
    @classmethod
    def _convert_duration(cls, value: object, info: ValidationInfo) -> object:
        unit = (info.field_name or "").rpartition("_")[2]
        return duration(value, unit) if isinstance(value, str) and unit in ("seconds", "days") else value

    @field_validator("*", mode="wrap")
    @classmethod
    def _reject_ambiguous_number(cls, value: object, validate: ValidatorFunctionWrapHandler) -> object:
        """Reject a number such as ``1.200`` if the setting would also accept ``1200``."""
        result = validate(value)
        if not isinstance(value, str) or not isinstance(result, int | float) or ungrouped(value) == value:
            return result
        try:
            validate(ungrouped(value))
        except ValidationError:
            return result
        raise ValueError(
            f"{value} is ambiguous: if the point is a decimal point, use more or fewer than three decimals; if it "
            f"separates thousands, write {ungrouped(value)}"
        )

    def model_post_init(self, _context: Any) -> None:
        if self.http_port is not None and self.backoff_max_seconds >= self.standstill_seconds:
            longer, shorter = self.variable("standstill_seconds"), self.variable("backoff_max_seconds")
            raise SettingsError(f"{longer} must be longer than {shorter}, or a retry delay would count as a stall")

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
            rule = not_set_message(shown)
        elif item["type"] == "int_parsing" and shown.endswith(("_SECONDS", "_DAYS")):
            rule = f"must be a whole number of {shown.rpartition('_')[2].lower()}"
        return f"{shown}: {rule}" if name else rule


class RelaySettings(Settings):
    """Settings of `outbox relay`; environment prefix ``OUTBOX_``."""

    model_config = SettingsConfigDict(env_prefix="OUTBOX_")

    # --- Tables

    #: Name of this outbox, which lets several databases publish to the same topics and queues
    #: (docs/operations/scaling-out.md): up to 63 letters, digits and `._-`. The first relay stores it in the database,
    #: and it cannot be changed afterwards. Default: the stored name, or none.
    name: OutboxName = Field(default=None, validation_alias="OUTBOX_NAME")
    #: Schema of the outbox tables. Default `public`.
    schema_name: SchemaName = Field(default="public", validation_alias="OUTBOX_SCHEMA")
    #: Positions per outbox partition. Retention drops whole partitions, and deletes rows from those that take over 20
    #: hours to fill. Default 1,000,000.
    partition_rows: int = Field(default=1_000_000, ge=1000, le=1_000_000_000)
    #: Empty partitions kept ahead of the newest position. Default 3.
    partitions_ahead: int = Field(default=3, ge=1, le=100)

    # --- Batching and polling

    #: Maximum events per batch. A batch takes one script call per stream, which blocks Redis while it runs.
    #: When events are spread over many streams, batches grow up to 10,000. Default 2000.
    batch_rows: int = Field(default=2000, ge=1, le=10_000)
    #: Payload limit per batch, in bytes. The event that reaches the limit is included. Batches are smaller while Redis
    #: has little free memory. Default 4 MiB.
    batch_bytes: int = Field(default=4 * DEFAULT_MAX_PAYLOAD_BYTES, ge=1024, le=64 * DEFAULT_MAX_PAYLOAD_BYTES)
    #: Minimum and maximum outbox poll interval, in seconds. Within these bounds, the interval is a tenth of the idle
    #: time, and at least 0.1 while a commit would wake the relay. Unless you set the maximum, such a relay sleeps for
    #: up to a second. An idle poll costs two index probes per partition. Defaults 0.002 and 0.1.
    poll_min_seconds: float = Field(default=0.002, gt=0, le=10)
    poll_max_seconds: float = Field(default=0.1, gt=0, le=60)
    #: Seconds between checks of the stream markers, which detect Redis data loss without waiting for the next event.
    #: Also the poll interval of a standby relay. Longer when idle (docs/operations/running.md#when-idle). Default 1.
    check_seconds: float = Field(default=_SECOND, gt=0, le=60)

    # --- Retention

    #: How long the outbox retains published and acknowledged events for replay, reconciliation and repair, in seconds.
    #: See docs/how-to/retention.md. Default 7 days.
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
    #: Fraction of Redis `maxmemory` above which the relay pauses all streams of that server. Large topics and queues
    #: pause from half of this fraction (docs/operations/running.md#backpressure). Use the same two limits on all relays
    #: of an outbox, or one with a higher limit resumes the streams that another paused. Default 0.8.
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
                "OUTBOX_WAIT_AOF is all, but OUTBOX_WAIT_REPLICAS is 0: set a replica count, or use local"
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
    #: Deny every user payloads, jobs' arguments and results, and the error messages and tracebacks that may quote them
    #: (``--hide-payloads``). Default: no.
    dashboard_hide_payloads: bool = False
    #: PostgreSQL URLs of consumers that have their own database or schema, separated by spaces. Append
    #: ``?schema=NAME`` to a URL if its schema differs from ``CONSUMER_SCHEMA``. Default: none.
    dashboard_consumer_databases: ConsumerDatabaseUrls = ()
