"""The resources and counters that the relay's components share."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from functools import partial

from outbox import clock
from outbox.errors import SettingsError
from outbox.postgres import connections, search_path, watchdog
from outbox.postgres.restores import RestoreGuard
from outbox.retry import Stop
from outbox.scheduler import AlignedPace
from outbox.settings import RelaySettings
from outbox.store import Connection, Store
from outbox.store.statements import TABLES
from outbox.telemetry import Observer, guarded
from outbox.telemetry.health import Heartbeat
from outbox.transport import Router, Wait
from outbox.transport.naming import Namespace

#: Time slice: the maximum for catching up a stream, and the minimum for sealing and publishing new events.
_TIME_SLICE_SECONDS = 0.25
#: Approximate Redis memory per event, apart from its payload. This is the figure for jobs, which need the most.
EVENT_OVERHEAD_BYTES = 512


@dataclass(slots=True)
class Counts:
    """The result of one relay iteration.

    Attributes:
        sealed: Events sealed into batches.
        published: Events published for the first time.
        repaired: Events published during catch-up.
        behind: Streams that are still behind.
        standing_by: Another relay is active.
    """

    sealed: int = 0
    published: int = 0
    repaired: int = 0
    behind: int = 0
    standing_by: bool = False


class RelayContext:
    """A relay's settings, connections and signals.

    Attributes:
        counts: The result of the current iteration so far.
        marker_check: When stream markers are next checked. Any component that finds a stream behind triggers it.
        namespace: The outbox's name, as `Registrar` last loaded it.
        batch_budget_bytes: The Redis memory that one batch may take, as `MemoryLimits` last set it.
        is_lease_lost: `PublisherLease` has found that Redis lost the lease, and `LossTracker` has yet to announce it.
    """

    def __init__(self, settings: RelaySettings, transport: Router | None, observer: Observer | None) -> None:
        self.settings = settings
        self.transport = transport or Router.from_url(
            settings.redis_url.get_secret_value(),
            prefix=settings.key_prefix,
            timeout_seconds=settings.redis_timeout_seconds,
            wait=Wait(settings.wait_replicas, settings.wait_aof, settings.wait_timeout_seconds),
        )
        self.observe = guarded(observer)
        self.store = Store(settings.schema_name)
        self.restores = RestoreGuard("outbox", settings.schema_name, TABLES)
        self._is_schema_certain = search_path.has_schema(settings)
        self.stopping = Stop()
        self.heartbeat = Heartbeat()
        self.pace = AlignedPace()
        self.resting_check_seconds = 60 * settings.check_seconds  # a minute by default
        self.resting_trim_seconds = 12 * settings.trim_seconds  # likewise
        self.counts = Counts()
        self.marker_check = self.pace.timer()
        self.namespace = Namespace()
        self.batch_budget_bytes = sys.maxsize
        self.is_lease_lost = False
        self._connection: Connection | None = None
        self._process_id = 0  # the process that opened the connection

    @property
    def batch_bytes(self) -> int:
        """The payload limit of the next batch."""
        return min(self.settings.batch_bytes, self.batch_budget_bytes)

    def slice_deadline(self) -> float:
        """Return the monotonic time at which a time slice that starts now ends."""
        return clock.monotonic() + _TIME_SLICE_SECONDS

    def connect(self) -> Connection:
        """Return the PostgreSQL connection, opening it if necessary."""
        if self._connection is not None and self._process_id != os.getpid():
            self._connection = None  # belongs to the parent process
            raise SettingsError("a Relay that connected before a fork cannot be used after it; create one per process")
        if self._connection is None or self._connection.closed:
            url = self.settings.database_url.get_secret_value()
            watch = partial(watchdog.watch, url=url, is_stopping=self.stopping.is_set)
            self._connection = connections.connect(
                url, self.store.application, "direct", autocommit=True, on_connect=watch
            )
            self._process_id = os.getpid()
            if self._connection.prepare_threshold is not None:
                self.store.windows.force_generic_plans(self._connection)
            try:
                self._check_search_path(self._connection)
                self.restores.check(self._connection)
            except BaseException:
                self.disconnect()  # so that the next call checks again
                raise
        return self._connection

    def _check_search_path(self, connection: Connection) -> None:
        """Check only the first connection, so that a later change of the role's default cannot stop the relay."""
        if not self._is_schema_certain:
            search_path.refuse_ambiguous(search_path.current_schema(connection), "outbox")
            self._is_schema_certain = True

    def disconnect(self) -> None:
        """Close the PostgreSQL connection, unless it belongs to the parent process."""
        if self._connection is not None and self._process_id == os.getpid():
            self._connection.close()
        self._connection = None
