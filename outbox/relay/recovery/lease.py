"""The publisher lease, which keeps relays on copies of the database away from Redis.

The lease belongs to a database, and all its relays renew it: each writes a stamp to the database and then to Redis. A
copy lacks the stamps written after it branched off. `succession` decides whether another database may take
over. A refusal is recorded in the refused database, so that it outlasts the relay and data loss in Redis.

The lease only selects the database. Markers and epochs still order the batches, so a relay may publish between
renewals.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

import psycopg

from outbox.errors import AlreadySealed, OutboxError, RelayRefused, StaleRelay, StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.relay.context import RelayContext
from outbox.relay.recovery import succession
from outbox.relay.recovery.succession import Refusal
from outbox.relay.streams import check_marker_owners
from outbox.settings import RelaySettings
from outbox.settings.redis_url import RedisAddress
from outbox.store import Connection, Store, is_readable, moves
from outbox.store.leases import Database, LeaseRecord
from outbox.telemetry.repeats import Throttle
from outbox.text.formatting import one_line
from outbox.transport import Marker, Router
from outbox.transport.redis.lease import Lease, Leases

_log = Logger("outbox.relay")

#: Intervals between renewals. They must be below the lease's expiry.
RENEW_SECONDS = 1.0
_RESTING_RENEW_SECONDS = 10.0
#: Retry interval when the role or the Redis user lacks the privileges for the lease.
_DENIED_RETRY_SECONDS = 60.0
#: Interval between repeated log records about one refusal.
_REMIND_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class _Watch:
    """Whether Redis has a lease, and since when a refused relay has seen that without interruption."""

    has_lease: bool
    since: int


class PublisherLease:
    """Acquires and renews the lease for a relay's database. Calls `on_lost` if Redis has lost it."""

    def __init__(self, context: RelayContext, on_lost: Callable[[], None]) -> None:
        self._context = context
        self._on_lost = on_lost
        self._store = Store(context.settings.schema_name)  # without the fence, which is stale after a server change
        self._leases = context.transport.leases
        self._target = _target(context.settings)
        self._timer = context.pace.timer()
        self._held = ""  # the instance for which this relay last renewed
        self._watch: _Watch | None = None
        self._refusal_log = Throttle(_REMIND_SECONDS)
        self._denial_log = Throttle()

    @property
    def due_at(self) -> float:
        """The time of the next renewal."""
        return self._timer.due_at

    def run_due(self) -> None:
        if self._timer.is_due():
            self.hold(self._context.connect())

    def hold(self, connection: Connection) -> None:
        """Renew or acquire the lease. Also call it whenever the database may have changed, before any other write.

        Raises:
            StaleRelay: This database may not publish. See also the subclass `RelayRefused`.
        """
        try:
            self._hold(connection, self._leases)
        except psycopg.errors.InsufficientPrivilege as error:
            self._denied(error, "apply the output of `outbox roles` again")
        except psycopg.errors.SerializationFailure as error:
            raise AlreadySealed("another relay is renewing the lease") from error
        except StreamUnusable as error:
            if error.code != "NOPERM":
                raise
            self._denied(error, "apply the output of `outbox acl` again")
        else:
            self._timer.reset(RENEW_SECONDS, _RESTING_RENEW_SECONDS)

    def _hold(self, connection: Connection, leases: Leases) -> None:
        watch = self._watch
        self._watch = None  # any error interrupts the watch
        here, outbox = self._store.leases.database_and_outbox(connection)
        if here.read_only:
            raise psycopg.errors.ReadOnlySqlTransaction("cannot publish from a read-only transaction")
        try:
            now, lease = leases.read(outbox)
        except StreamUnusable as error:
            self._context.transport.confirm([])  # names a server that is too old for the script
            # In a cluster, the streams on other nodes stay available to the database that renewed last.
            record = self._record(connection)
            if error.code != "NOPERM" and record.refused_at is None and succession.continues(here, record):
                return
            raise
        if lease is None:  # Redis has lost data
            self._context.pace.wake()
        elif lease.instance == self._held:  # this relay is the holder, so it has no other to wait for
            lease = replace(lease, is_resting=False)
        if lease is None or lease.instance != here.instance:
            lease = self._contend(connection, leases, outbox=outbox, here=here, lease=lease, now=now, watch=watch)
        stamp = self._store.leases.renew(connection, here, max(now, lease.stamp + 1))
        renewal = replace(_lease(here, lease.since, stamp), is_resting=self._context.pace.is_resting)
        if not leases.write(outbox, lease, renewal):
            raise AlreadySealed("the lease changed during its renewal")
        self._held = here.instance

    def _contend(
        self,
        connection: Connection,
        leases: Leases,
        *,
        outbox: str,
        here: Database,
        lease: Lease | None,
        now: int,
        watch: _Watch | None,
    ) -> Lease:
        """Acquire a lease that this database does not hold, or raise `RelayRefused`."""
        record = self._record(connection)
        has_lease = lease is not None
        if watch is None or watch.has_lease != has_lease:
            watch = _Watch(has_lease, since=now)
        if refusal := succession.classify(here, record, lease, now, watch.since):
            conflict = succession.with_conflict(record, lease, now)
            refused = replace(conflict, refused_by=self._target, permanent=refusal.permanent)
            # After a restart, a record would also refuse the resting holder. A snapshot lacks its next stamp.
            may_be_restart = record.refused_at is None and lease and succession.has_last_stamp(here, record, lease)
            if refused != record and not (record.permanent or may_be_restart):
                self._store.leases.refuse(connection, here, refused)
            self._watch = watch
            self._log_refusal(refusal)
            raise RelayRefused(str(refusal))
        if lease is None and record.stamp:  # a stamp is stored only after Redis has the lease
            self._context.is_lease_lost = True
            self._context.marker_check.trigger()
            self._on_lost()
        return self._acquire(connection, leases, outbox=outbox, here=here, record=record, previous=lease, now=now)

    def end_rest(self) -> None:
        """Call on shutdown, so that the next relay need not wait if PostgreSQL restarts meanwhile."""
        if self._context.pace.is_resting:
            self._context.pace.wake()
            with suppress(psycopg.Error, OutboxError):
                self.hold(self._context.connect())

    def _record(self, connection: Connection) -> LeaseRecord:
        """Read the record. A refusal no longer applies once the relay is pointed at another Redis."""
        record = self._store.leases.record(connection)
        if record.refused_by == self._target:
            return record
        return succession.without_refusal(record)

    def _acquire(
        self,
        connection: Connection,
        leases: Leases,
        *,
        outbox: str,
        here: Database,
        record: LeaseRecord,
        previous: Lease | None,
        now: int,
    ) -> Lease:
        """Take the lease in Redis first: a stamp in the database would claim a lease that it might never get."""
        if record.instance != here.instance:
            self._require_newest_epoch(connection, outbox, here)
        restarted = previous is not None and succession.has_last_stamp(here, record, previous)
        if previous is None:
            lease = _lease(here, since=0, stamp=0)
        elif restarted:
            lease = _lease(here, previous.since, previous.stamp)
        else:
            lease = _successor(here, previous, now)
        if not leases.write(outbox, previous, lease):
            raise AlreadySealed("another database took the lease first")
        if previous is not None and not restarted:
            _log.warning(
                "this database has taken over publishing from database %r, whose relays are now refused",
                previous.name,
                extra={"action": "lease_acquired"},
            )
        return lease

    def _require_newest_epoch(self, connection: Connection, outbox: str, here: Database) -> None:
        """Raise `StaleRelay` if the streams would reject this database, which must then not displace the holder."""
        store = self._store
        transport = self._context.transport
        epoch = store.epochs.current(connection)
        if moves.locate(connection, store.schema).moved or here.timeline not in (0, store.epochs.began_on(connection)):
            epoch += 1  # `EpochTracker.load` is about to open it
        markers = transport.markers([head.stream for head in store.batches.heads(connection)])
        for name, marker in check_marker_owners(transport, outbox, markers).items():
            if isinstance(marker, Marker) and marker.epoch > epoch:
                raise StaleRelay(name, marker.epoch, epoch)

    def _log_refusal(self, refusal: Refusal) -> None:
        self._refusal_log.retain([refusal])
        if not self._refusal_log.allows(refusal):
            return
        if refusal.reason == "waiting":
            _log.warning("%s", refusal, extra={"action": "lease_waiting"})
        else:
            extra = {"action": "relay_refused", "reason": refusal.reason, "permanent": refusal.permanent}
            _log.error("%s", refusal, extra=extra)

    def _denied(self, error: Exception, remedy: str) -> None:
        self._timer.reset(_DENIED_RETRY_SECONDS)
        if self._denial_log.allows():
            _log.warning(
                "cannot hold the publisher lease, so a relay on a copy of this database would not be refused; %s: %s",
                remedy,
                one_line(error),
                extra={"action": "lease_denied"},
            )


@dataclass(frozen=True, slots=True)
class Candidate:
    """A database's side of the lease, for read-only reports."""

    outbox: str
    here: Database
    record: LeaseRecord

    @classmethod
    def read(cls, store: Store, connection: Connection) -> Candidate | None:
        """Return None on a standby, or if the role cannot read ``outbox_lease``. Call outside a transaction."""
        here = store.leases.database(connection)
        if here.standby or not is_readable(connection, store.schema, "outbox_lease"):
            return None
        return cls(store.epochs.identity(connection), here, store.leases.record(connection))

    def refusal(self, transport: Router) -> str | None:
        """Return why a relay on this database is or would be refused. None also if Redis cannot be queried."""
        leases = transport.leases
        try:
            now, lease = leases.read(self.outbox)
        except TransportError:
            return None
        refusal = succession.classify(self.here, self.record, lease, now, watched_since=now)
        return str(refusal) if refusal else None


def refusal_reason(store: Store, connection: Connection, transport: Router) -> str | None:
    """Return `Candidate.refusal` for the database behind the connection."""
    candidate = Candidate.read(store, connection)
    if candidate is None:
        return None
    return candidate.refusal(transport)


def force_acquire(store: Store, connection: Connection, transport: Router) -> None:
    """Assign the lease to this database unconditionally. Its next renewal clears a recorded refusal.

    Raises:
        TransportError: Redis failed.
    """
    leases = transport.leases
    here = store.leases.database(connection)
    outbox = store.epochs.identity(connection)
    try:
        while True:
            now, previous = leases.read(outbox)
            if leases.write(outbox, previous, _successor(here, previous, now)):
                return
    except StreamUnusable as error:
        if error.code != "NOPERM":  # relays without the permission publish without a lease
            raise


def _lease(here: Database, since: int, stamp: int) -> Lease:
    return Lease(
        instance=here.instance, origin=here.origin, name=here.name, timeline=here.timeline, since=since, stamp=stamp
    )


def _successor(here: Database, previous: Lease | None, now: int) -> Lease:
    """Return a lease that starts after every stamp of the previous holder, including one not yet sent to Redis."""
    previous_stamp = previous.stamp if previous else 0
    stamp = max(now, previous_stamp) + 2
    return _lease(here, stamp, stamp)


def _target(settings: RelaySettings) -> str:
    """Return a digest of the Redis address and key prefix. It excludes credentials, which may be rotated."""
    address = RedisAddress.parse(settings.redis_url.get_secret_value())
    location = [address.options.get(name) for name in ("host", "port", "path", "db")]
    described = repr((sorted(address.hosts), address.service, location, settings.key_prefix))
    return hashlib.sha256(described.encode()).hexdigest()[:16]
