"""Consumer settings, with the environment prefix ``CONSUMER_``. The rules of `outbox.settings` apply."""

from __future__ import annotations

import os
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field
from pydantic_settings import SettingsConfigDict

from outbox.errors import SettingsError
from outbox.settings import SchemaName, Settings
from outbox.settings.values import clean

#: A fifth of PostgreSQL's default max_connections.
_MAX_CONNECTIONS = 20


class ConsumerSettings(Settings):
    """Settings of `consumer run`."""

    model_config = SettingsConfigDict(env_prefix="CONSUMER_")
    prefix: ClassVar[str] = "CONSUMER_"

    # --- Processes

    #: Number of processes that `consumer run` forks (`--processes`). See docs/operations/concurrency.md. Default 1.
    processes: int = Field(default=1, ge=1, le=256)
    #: Handlers that run at once, per process and consumer (`--concurrency`). Default 1.
    concurrency: int = Field(default=1, ge=1, le=10_000)
    #: Maximum PostgreSQL connections for those handlers, and so the number of them that can be in a transaction.
    #: Default 20.
    max_connections: int | None = Field(default=None, ge=1, le=10_000)
    #: This process's name in the group; must be unique among running ones. Default: host, process id and a random part.
    process_name: str | None = Field(default=None, min_length=1, max_length=200)
    #: Seconds that running handlers have to finish after SIGTERM. See docs/operations/running.md#stopping-a-consumer.
    #: Default 20.
    drain_seconds: float = Field(default=20.0, ge=0, le=86_400)
    #: Seconds without renewal before other processes reclaim a delivery. Processing may take longer, because claims are
    #: renewed three times per period (docs/explanation/architecture.md#claims). For jobs, see
    #: docs/how-to/jobs.md#how-long-a-job-may-take. Default 60.
    claim_seconds: float = Field(default=60.0, ge=0.05, le=86_400)
    #: Seconds between scans for deliveries to reclaim, and the longest interval between polls for due retries. With
    #: long pending lists, the interval between scans grows to keep them to 2% of the time, up to a quarter of
    #: `CONSUMER_CLAIM_SECONDS`, as when idle. Default 1.
    check_seconds: float = Field(default=1.0, gt=0, le=60)
    #: Concerns restored or copied databases, not dead workers. Seconds that the workers on another database must be
    #: inactive before a restored database takes over. Workers compare their database with Redis three times per period
    #: (docs/operations/failover.md#restored-consumers).
    #: Keep it above twice `CONSUMER_BLOCK_SECONDS`. Default 5.
    takeover_seconds: float = Field(default=5.0, ge=0.05, le=3600)

    # --- Reading

    #: Maximum deliveries per read of each stream and per `on_batch` call. The worker takes fewer to stay within about
    #: 4 MiB and half a second of handler time (100 ms for jobs). With 1, it acknowledges each at once. Default 2000.
    batch_size: int = Field(default=2000, ge=1, le=10_000)
    #: Whether every commit waits for the disk. See docs/reference/transaction-semantics.md#durable-commits.
    #: Default: true for jobs that take 2 ms or more, otherwise false.
    durable_commits: bool | None = None
    #: Maximum seconds that a read blocks for new entries. Values above 1 act as 1, so that an idle worker notices
    #: SIGTERM promptly. Default 1.
    block_seconds: float = Field(default=1.0, gt=0, le=30)
    #: Executions after which a connection prepares a statement, or `never`. Preparing speeds up handlers by about 20%.
    #: See docs/operations/pgbouncer.md#prepared-statements. Default: 5 on direct connections, never through a pooler.
    prepare_threshold: Annotated[int, Field(ge=0, le=1000)] | Literal["never"] | None = None

    # --- Failures

    #: Maximum deliveries of an event that repeatedly crashes its process (including kills and out-of-memory) or loses
    #: its PostgreSQL connection, before it is dead-lettered. A kill after SIGTERM does not count. From the third
    #: delivery the event runs in isolation. Default 5.
    max_deliveries: int = Field(default=5, ge=1, le=1000)
    #: Seconds that an event without a handler is parked, for example during a deployment, before it is dead-lettered.
    #: Must not exceed the ledger retention. Default 3600.
    no_handler_seconds: float = Field(default=3600.0, ge=0)
    #: Seconds that an `Order.NEXT` event waits for earlier versions before it is dead-lettered. Must not exceed the
    #: ledger retention. Default 3600.
    gap_seconds: float = Field(default=3600.0, ge=0)
    #: Reading pauses while this many events are retrying, as new ones would likely fail too.
    #: Postponed events do not count. A consumer of several job types only warns, and a copied topic pauses alone.
    #: Default 10000.
    max_waiting: int = Field(default=10_000, ge=1, le=10_000_000)
    #: The consumer pauses at this many dead letters within the window, in seconds. A consumer of several job
    #: types only warns, and a copied topic pauses alone. See docs/operations/dead-letters.md#when-the-consumer-pauses.
    #: A limit of 0 disables this. Defaults 1000 and 600.
    dead_letter_limit: int = Field(default=1000, ge=0, le=1_000_000)
    dead_letter_window_seconds: float = Field(default=600.0, gt=0, le=86_400)

    # --- Retention

    #: Schema of the consumer's tables. Default `public`.
    schema_name: SchemaName = Field(default="public", validation_alias="CONSUMER_SCHEMA")
    #: Days to retain ledger rows and the versions of inactive keys. `Order.NEXT` versions never expire. It must exceed
    #: the outbox retention; see docs/how-to/retention.md#choose-retention-periods. Default 30.
    ledger_retention_days: int = Field(default=30, ge=1, le=3650)
    #: Days to retain dead letters. Must be at least `CONSUMER_LEDGER_RETENTION_DAYS`, so that a dead letter does not
    #: expire before its ledger row. Each process deletes up to 500 at a time, for this consumer only. Default: forever.
    dead_letter_retention_days: int | None = Field(default=None, ge=1, le=36_500)
    #: Days per ledger partition, and the number of partitions created in advance. Defaults 7 and 4.
    ledger_partition_days: int = Field(default=7, ge=1, le=365)
    ledger_partitions_ahead: int = Field(default=4, ge=1, le=100)

    @property
    def handler_connections(self) -> int:
        """The number of transactional handlers that a worker runs at once."""
        return min(self.concurrency, self.max_connections or _MAX_CONNECTIONS)

    def model_post_init(self, context: Any) -> None:
        super().model_post_init(context)
        # An unknown variable is only a warning, after which a worker would run with the default.
        if any(name.upper() == "CONSUMER_THREADS" and clean(value) for name, value in os.environ.items()):
            raise SettingsError("CONSUMER_THREADS has been removed: use CONSUMER_CONCURRENCY instead")
        if self.check_seconds > self.claim_seconds and "check_seconds" in self.model_fields_set:
            raise SettingsError("CONSUMER_CHECK_SECONDS must not be longer than CONSUMER_CLAIM_SECONDS")
        for name in ("no_handler_seconds", "gap_seconds"):
            if getattr(self, name) > self.ledger_retention_days * 86_400:
                raise SettingsError(
                    f"CONSUMER_{name.upper()} is {getattr(self, name):g}, longer than CONSUMER_LEDGER_RETENTION_DAYS "
                    f"({self.ledger_retention_days}): a parked event would outlive its ledger row"
                )
        days = self.dead_letter_retention_days
        if days is not None and days < self.ledger_retention_days:
            raise SettingsError(
                f"CONSUMER_DEAD_LETTER_RETENTION_DAYS is {days}, CONSUMER_LEDGER_RETENTION_DAYS "
                f"{self.ledger_retention_days}: dead letters must be retained at least as long as ledger rows"
            )
