"""Take a resync through its `phases`, one step at a time.

After the last entry, every row that the snapshot listed is in `ListedKeys` or has a version from the floor onwards. So
has every row that an event has changed since. The *sweep* finds the other rows, which the source lacks.

Invariants:

* Each step is one transaction, which also stores the new position if the stored one is the old. Every entry is
  therefore applied before the sweep begins, whichever processes fail or take over.
* A page is used only if `refusal_to_write` allows it, and the sweep deletes only if `refusal_to_delete` does.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

import psycopg

from consumer.copies import phases
from consumer.copies.comparing import Comparer, fields_of
from consumer.copies.definition import KeptCopy
from consumer.copies.listed import ListedKeys
from consumer.copies.pages import Page, PageRequests
from consumer.copies.permits import refusal_to_delete, refusal_to_write
from consumer.copies.phases import Found, Phase, Resync
from consumer.copies.planning import check_key, listing_key, next_rows
from consumer.copies.rows import Change
from consumer.copies.site import Site
from consumer.copies.state import CLAIM_SECONDS, Keepers, Marks, State, Unapplied
from consumer.copies.statements import Transaction, query
from consumer.copies.versions import CopyVersions
from consumer.ledger import Connection
from outbox import clock
from outbox.errors import SettingsError, TransportError, TransportUnavailable
from outbox.scheduler import Timer
from outbox.text.exceptions import SafeError, storable
from outbox.transport.naming import qualified
from outbox.transport.redis.snapshots import SnapshotPage, SnapshotReply

#: The most rows per transaction. The first has a tenth as many, because the table's triggers may be slow.
_MAX_ROWS: Final = 5000
#: While it waits, the runner polls after this fraction of the time that it has waited, within these bounds.
#: A relay looks for the next request no more often than the first bound.
_POLL_FRACTION: Final = 0.1
_MIN_POLL_SECONDS: Final = 0.05
_MAX_POLL_SECONDS: Final = CLAIM_SECONDS / 3
#: A request without a reply for this long counts as stalled. A resting relay takes up to 20 s to notice a new table.
SILENT_SECONDS: Final = 30.0
#: The most keys of each kind in `Runner.samples`.
_SAMPLE_KEYS: Final = 5
#: The SQLSTATE classes of errors that rows can cause: cardinality, data, integrity, size limits, and triggers' RAISE.
_ROW_ERRORS: Final = ("21", "22", "23", "54", "P0")
#: The timeouts keep a lock or a frozen process from holding up events. These statements are too short to gain from
#: compilation. `Checker` appends to the select list.
_PREPARE: Final = """
    SELECT set_config('lock_timeout', '500ms', true), set_config('idle_in_transaction_session_timeout', '30s', true),
        set_config('jit', 'off', true)
"""


class Superseded(Exception):
    """The stored resync is not the runner's any more, or the table's key has changed. The step was rolled back."""


class Runner:
    """Advances a resync that this process has claimed. Discard it after `DatabaseUnavailable`.

    Args:
        state: The row before the claim.
        is_new_source: Accept the first page from any outbox. It is not stored, so that it ends with the command.

    Attributes:
        resync: As last stored.
        samples: The first keys that this process has found.
        pending_deletions: See `Comparer`.
    """

    def __init__(
        self,
        copy: KeptCopy,
        site: Site,
        transaction: Transaction,
        state: State,
        resync: Resync,
        *,
        is_new_source: bool = False,
    ) -> None:
        self.copy = copy
        self.outbox = state.outbox
        self.resync = resync
        self.samples: dict[str, list[str]] = defaultdict(list)
        self.pending_deletions = 0
        self._is_new_source = is_new_source
        self._site = site
        self._copies = site.copies
        self._lowest_floor = state.floor
        self._transaction = transaction
        self._requests = PageRequests(site.channel, state.consumer, qualified(copy.topic, state.outbox))
        self._page: Page | None = None
        self._listed = ListedKeys(resync.total or 0)
        self._unapplied = Unapplied()
        self._error: str | None = None  # of the last step
        self._rows = math.ceil(_MAX_ROWS / 10)
        self._progress_at = clock.monotonic()
        self._renewal = Timer(clock.monotonic() + _MAX_POLL_SECONDS)

    def step(self) -> float:
        """Run at most one poll or a few transactions, and return the seconds until the next step.

        A fault that concerns only this copy is stored as the resync's wait, so that it holds up no events.

        Raises:
            Superseded, DatabaseUnavailable, TransportUnavailable: See their descriptions.
        """
        self._error = None
        try:
            has_advanced = self._advance()
        except (psycopg.Error, SettingsError, TransportError) as error:
            if isinstance(error, TransportUnavailable) and error.code != "OOM":  # if Redis is full, events must drain
                raise
            self._note_error(error)
            has_advanced = False
        if has_advanced:
            self._progress_at = clock.monotonic()
            return 0.0
        if self.resync.is_stalled:
            return _MAX_POLL_SECONDS
        waited = clock.monotonic() - self._progress_at
        return min(max(waited * _POLL_FRACTION, _MIN_POLL_SECONDS), _MAX_POLL_SECONDS)

    @property
    def delay(self) -> str | None:
        """`Resync.delay`, with the message of any error. That is not stored, because a report would publish it."""
        return self._error or self.resync.delay

    def _advance(self) -> bool:
        phase = self.resync.phase
        if phase is Phase.SWEEPING:
            self._sweep()
        elif phase is Phase.COMPARING and self._page and self.resync.position < self._page.end:
            self._attempt(self._compare, self._reject_entry)
        else:
            return self._fetch()
        return True

    def _note_error(self, error: Exception) -> None:
        self._error = SafeError(error).summary()
        with suppress(psycopg.Error):
            if isinstance(error, psycopg.errors.LockNotAvailable | psycopg.errors.DeadlockDetected):
                self._wait(phases.waiting(self.resync, "lock"))
            else:
                self._wait(phases.waiting(self.resync, "error", type(error).__name__))

    def _wait(self, later: Resync) -> None:
        """Store what the resync waits for, and keep the claim."""
        if later != self.resync or self._renewal.is_due():
            self._commit(later)

    # --- requested ---

    def _fetch(self) -> bool:
        """Poll for the page that contains the position, and return whether it has arrived."""
        reply = self._requests.poll(self.resync.floor, self.resync.position)
        if reply is None or reply.page is None:
            self._wait(self._without_page(reply))
            return False
        page = reply.page
        source = page.identity if self._is_new_source else self.resync.identity
        if refusal := refusal_to_write(source=source, sender=page.identity):
            self._wait(phases.waiting(self.resync, refusal))
            return False
        if (page.floor, page.total) != (self.resync.floor, self.resync.total):
            self._begin(page)
        if self._page is None:  # after the first page, so that it covers the events that were acknowledged by then
            self._unapplied = self._site.unapplied(self.copy.topic)
        self._page = Page.of(page)
        if self._page.end < page.total:  # the relay reads it while this page is applied
            self._requests.send(page.floor, self._page.end)
        return True

    def _without_page(self, reply: SnapshotReply | None) -> Resync:
        if reply is None and self._requests.silent_seconds >= SILENT_SECONDS:
            return phases.waiting(self.resync, "silence")
        if reply is None:
            return self.resync
        if reply.is_refused:
            return phases.waiting(self.resync, "refusal", storable(reply.delay))
        if reply.floor < self._lowest_floor:
            return phases.waiting(self.resync, "old_versions")
        return phases.awaiting_scan(self.resync, reply.floor, storable(reply.delay))

    def _begin(self, page: SnapshotPage) -> None:
        later = phases.begun(
            self.resync, floor=page.floor, total=page.total, pending_from=page.pending_from, identity=page.identity
        )
        self._commit(later)
        self._is_new_source = False
        self._page = None
        self._listed = ListedKeys(page.total)
        for kind in [kind for kind in self.samples if not getattr(later.differences, kind)]:
            del self.samples[kind]

    # --- comparing ---

    def _next_entries(self) -> Sequence[Change]:
        assert self._page is not None
        start = self.resync.position - self._page.position
        return self._page.entries[start : start + self._rows]

    def _compare(self) -> None:
        entries = self._next_entries()
        with self._open_table() as (comparer, marks):
            self._apply(comparer, marks, self._without_shared_deletions(comparer, entries))
            later = phases.compared(self.resync, len(entries), len(comparer.listed))
            later = self._store(comparer.connection, later, comparer.found)
        self._committed(later, comparer.found, comparer.listed)

    def _without_shared_deletions(self, comparer: Comparer, entries: Sequence[Change]) -> Sequence[Change]:
        """In a shared table, a key that this source has deleted may have moved to the other source."""
        saves = [entry for entry in entries if entry.payload]
        if len(saves) == len(entries):
            return entries
        keepers = self._copies.keepers(comparer.connection, self.copy.topic, comparer.layout.name)
        return saves if keepers.shared_with else entries

    def _reject_entry(self, error: Exception) -> None:
        """Pass over one entry. Its row exists in the source, so it is listed.

        If the key is at fault, the source may have been given another key. No row is then known to be extra.
        """
        [entry] = self._next_entries()
        if not entry.payload:  # the sweep counts it, if the row exists
            self._commit(phases.compared(self.resync, 1, 0))
            return
        noted = phases.rejected(self.resync, entry.key, storable(SafeError(error).summary()))
        found = {"rejected": [entry.key]}
        try:
            with self._open_table() as (comparer, _):
                listed = self._list_rejected(comparer, entry)
                later = self._store(comparer.connection, phases.compared(noted, 1, len(listed)), found)
        except (psycopg.Error, ValueError) as key_error:
            if not _is_caused_by_row(key_error):
                raise
            self._commit(phases.compared(phases.without_deleting(noted), 1, 0), found)
        else:
            self._committed(later, found, listed)

    # --- sweeping ---

    def _sweep(self) -> None:
        """Examine the next rows, and delete or count the unlisted ones."""
        resync = self.resync
        with self._open_table() as (comparer, _):
            keys = comparer.versions.keys_after(resync.swept, self._rows)
            unlisted = comparer.versions.below(resync.floor, self._listed.others(keys), [self._copies.consumer])
            needs_facts = bool(unlisted) or resync.swept is None  # the first step's facts are for the report
            keepers = Keepers([], [])
            if needs_facts:
                keepers = self._copies.keepers(comparer.connection, self.copy.topic, comparer.layout.name)
            unlisted = comparer.versions.below(resync.floor, unlisted, keepers.consumers)
        outboxes = [self.outbox]
        source = None
        if needs_facts:
            outboxes = self._site.active_outboxes(self.copy.topic)
            source = self._site.description(self.copy.topic, self.outbox)
        refusal = refusal_to_delete(
            resync,
            shared_with=keepers.shared_with,
            is_only_outbox=outboxes == [self.outbox],
            listed=self._listed.count,
            source=source,
        )
        if refusal == "shared_table":
            self._commit(phases.finished_in_shared_table(resync, keepers.shared_with))
        elif refusal == "several_outboxes":
            self._commit(phases.finished_beside_outboxes(resync, outboxes))
        elif refusal == "list_lost":  # another process has compared some entries
            self._commit(phases.restarted(resync, resync.floor))
        elif not keys:
            self._commit(phases.finished(resync, comparer.layout.oid))
        elif refusal or not unlisted:
            self._commit(phases.swept(resync, keys[-1]), {"kept": unlisted})
            self._rows = min(2 * self._rows, _MAX_ROWS)
        else:
            self._attempt(partial(self._delete, unlisted, keys[-1]), partial(self._reject_deletion, keys[-1]))

    def _reject_deletion(self, key: str, error: Exception) -> None:
        noted = phases.rejected(self.resync, key, storable(SafeError(error).summary()))
        self._commit(phases.swept(noted, key), {"rejected": [key]})

    # --- the writes, which `Checker` omits ---

    def _apply(self, comparer: Comparer, marks: Marks, entries: Sequence[Change]) -> None:
        comparer.correct(entries)
        if any(entry.payload for entry in entries):
            written = comparer.layout.identities(fields_of(entries))
            self._copies.keep_complete(comparer.connection, self.copy.topic, self.outbox, marks, written)

    def _list_rejected(self, comparer: Comparer, entry: Change) -> Sequence[str]:
        """Protect the entry's row from the sweep, and return any key for `ListedKeys`."""
        return comparer.list_rejected(entry)

    def _delete(self, keys: Sequence[str], last_examined: str) -> None:
        with self._open_table() as (comparer, _):
            comparer.delete(keys)
            later = self._store(comparer.connection, phases.swept(self.resync, last_examined), comparer.found)
        self._committed(later, comparer.found)

    def _store(self, connection: Connection, later: Resync, found: Found) -> Resync:
        """Store and return the resync after a step, with the rows that it has found."""
        later = phases.counted(later, found)
        store = self._copies.finish if later.phase is Phase.FINISHED else self._copies.advance
        if not store(connection, self.copy.topic, self.outbox, self.resync, later):
            raise Superseded
        return later

    # --- transactions ---

    def _prepare(self, connection: Connection) -> None:
        query(connection, _PREPARE)

    @contextmanager
    def _open_table(self) -> Iterator[tuple[Comparer, Marks]]:
        """Run a transaction on the table as it is now."""
        with self._transaction() as connection:
            self._prepare(connection)
            layout, marks = self._copies.read_for_writing(connection, self.copy)
            if listing_key(layout) != self.resync.key:
                raise Superseded
            check_key(layout, marks[self.outbox].source)
            versions = CopyVersions(connection, self._copies, self.copy.topic, layout)
            comparer = Comparer(connection, layout, versions, self.resync, self._unapplied, self._listed)
            yield comparer, marks[self.outbox]

    def _attempt(self, work: Callable[[], None], reject: Callable[[Exception], None]) -> None:
        """Commit the next rows. If they fail or take too long, take fewer next time, or else reject the only one."""
        started = clock.monotonic()
        try:
            work()
        except (psycopg.Error, ValueError) as error:
            is_too_slow = isinstance(error, psycopg.errors.QueryCanceled)
            if self._rows > 1 and (is_too_slow or _is_caused_by_row(error)):
                self._rows //= 2
            elif _is_caused_by_row(error):
                reject(error)
            else:
                raise
        else:
            self._rows = min(next_rows(self._rows, clock.monotonic() - started), _MAX_ROWS)

    def _commit(self, later: Resync, found: Found | None = None) -> None:
        """Take a step that changes no row of the copy."""
        found = found or {}
        with self._transaction() as connection:
            self._prepare(connection)
            later = self._store(connection, later, found)
        self._committed(later, found)

    def _committed(self, later: Resync, found: Found, listed: Sequence[str] = ()) -> None:
        self.resync = later
        self._listed.add(listed)
        self._renewal.reset(_MAX_POLL_SECONDS)
        for kind, keys in found.items():
            self.samples[kind] += keys[: _SAMPLE_KEYS - len(self.samples[kind])]


class Checker(Runner):
    """Counts what a resync would change, in read-only transactions. It stores nothing, and needs no claim."""

    def _prepare(self, connection: Connection) -> None:
        query(connection, f"{_PREPARE}, set_config('transaction_read_only', 'on', true)")

    def _begin(self, page: SnapshotPage) -> None:
        self.resync = phases.uncounted(self.resync)
        self.pending_deletions = 0
        super()._begin(page)

    def _apply(self, comparer: Comparer, marks: Marks, entries: Sequence[Change]) -> None:
        comparer.check(entries)
        self.pending_deletions += comparer.pending_deletions

    def _list_rejected(self, comparer: Comparer, entry: Change) -> Sequence[str]:
        return comparer.versions.examine([entry], ()).saved_rows()

    def _delete(self, keys: Sequence[str], last_examined: str) -> None:
        self._commit(phases.swept(self.resync, last_examined), {"extra": keys})

    def _store(self, connection: Connection, later: Resync, found: Found) -> Resync:
        return phases.counted(later, found)


def _is_caused_by_row(error: Exception) -> bool:
    """A ValueError comes from a key or a value that the copy cannot store exactly."""
    return not isinstance(error, psycopg.Error) or (error.sqlstate or "").startswith(_ROW_ERRORS)
