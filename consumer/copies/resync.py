"""Compare a copy with a snapshot of its source, and correct it.

1. Each entry is applied at the snapshot's floor or at its own version, whichever is higher, unless the copy has
   something newer. If the copy had not reached the entry's own version, it was only behind, and not wrong.
2. After the last entry, every row that the snapshot listed, or that an event has changed since, has a version from the
   floor onwards. The *sweep* finds the other rows, which the source lacks.

Invariant: each step is one transaction, which also stores the new position if the stored one is the old. Every entry
is therefore applied and counted once before the sweep begins, whichever processes fail or take over.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec
import psycopg
from msgspec.structs import replace

from consumer.copies.definition import KeptCopy
from consumer.copies.layout import Layout
from consumer.copies.pages import Page, PageRequests
from consumer.copies.planning import check_key, next_rows, restarted
from consumer.copies.rows import Change, write_rows
from consumer.copies.state import CLAIM_SECONDS, Copies, Marks, Resync, State
from consumer.copies.statements import Transaction, query
from consumer.copies.versions import CopyVersions
from consumer.ledger import Connection
from outbox import clock
from outbox.errors import SettingsError, TransportError, TransportUnavailable
from outbox.scheduler import Timer
from outbox.text.exceptions import SafeError, storable
from outbox.transport.naming import qualified
from outbox.transport.redis.snapshots import SnapshotChannel, SnapshotReply

#: The most rows per transaction. The first has a tenth as many, because the table's triggers may be slow.
_MAX_ROWS: Final = 5000
#: While it waits, the runner polls after this fraction of the time that it has waited, within these bounds.
_POLL_FRACTION: Final = 0.1
_MIN_POLL_SECONDS: Final = 0.02
_MAX_POLL_SECONDS: Final = CLAIM_SECONDS / 3
#: A request without a reply for this long counts as stalled. A resting relay takes up to 20 s to notice a new table.
SILENT_SECONDS: Final = 30.0
_SILENCE: Final = "no relay answers"
#: The SQLSTATE classes of errors that rows can cause: cardinality, data, integrity, size limits, and triggers' RAISE.
_ROW_ERRORS: Final = ("21", "22", "23", "54", "P0")
#: The timeouts keep a lock or a frozen process from holding up events. These statements are too short to gain from
#: compilation.
_PREPARE: Final = """
    SELECT set_config('lock_timeout', '500ms', true), set_config('idle_in_transaction_session_timeout', '30s', true),
        set_config('jit', 'off', true)
"""
_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


class Superseded(Exception):
    """The stored resync is not the runner's any more, or the table's key has changed. The step was rolled back."""


class Runner:
    """Advances a resync that this process has claimed. Discard it after `DatabaseUnavailable`.

    Args:
        state: The row before the claim.
        outboxes: Returns the `active_outboxes` of the topic.

    Attributes:
        resync: As last stored.
    """

    def __init__(
        self,
        copy: KeptCopy,
        copies: Copies,
        state: State,
        resync: Resync,
        *,
        transaction: Transaction,
        channel: SnapshotChannel,
        outboxes: Callable[[], list[str]],
    ) -> None:
        self.copy = copy
        self.outbox = state.outbox
        self.resync = resync
        self._copies = copies
        self._lowest_floor = state.floor
        self._transaction = transaction
        self._outboxes = outboxes
        self._requests = PageRequests(channel, copies.consumer, qualified(copy.topic, state.outbox))
        self._page: Page | None = None
        self._error: str | None = None  # of the last step
        self._rows = math.ceil(_MAX_ROWS / 10)
        self._progress_at = clock.monotonic()
        self._renewal = Timer(clock.monotonic() + _MAX_POLL_SECONDS)

    def step(self) -> float:
        """Run at most one poll or a few transactions, and return the seconds until the next step.

        A fault that concerns only this copy is stored as the resync's delay, so that it holds up no events.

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
        resync = self.resync
        if resync.position == resync.total:
            self._sweep()
        elif self._page and resync.position < self._page.end:
            self._attempt(self._apply, self._reject_entry)
        else:
            return self._fetch()
        return True

    def _note_error(self, error: Exception) -> None:
        self._error = SafeError(error).summary()
        is_conflict = isinstance(error, psycopg.errors.LockNotAvailable | psycopg.errors.DeadlockDetected)
        with suppress(psycopg.Error):
            if is_conflict:
                self._note_delay("another transaction has locked the copy or some of its rows", is_stalled=False)
            else:
                self._note_delay(f"a step fails with {type(error).__name__}; see the worker's log", is_stalled=True)

    def _note_delay(self, delay: str | None, *, is_stalled: bool) -> None:
        """Store what the resync waits for, and keep the claim."""
        later = replace(self.resync, delay=delay and storable(delay), is_stalled=is_stalled)
        if later != self.resync or self._renewal.is_due():
            self._commit(lambda _: later)

    # --- pages ---

    def _fetch(self) -> bool:
        """Poll for the page that contains the position, and return whether it has arrived."""
        resync = self.resync
        reply = self._requests.poll(resync.floor, resync.position)
        if reply is None:
            if self._requests.silent_seconds >= SILENT_SECONDS:
                self._note_delay(_SILENCE, is_stalled=True)
            else:
                self._note_delay(resync.delay, is_stalled=resync.is_stalled)
            return False
        if reply.page is None:
            self._wait(reply)
            return False
        page = Page.of(reply.page)
        if (page.floor, page.total) != (resync.floor, resync.total):
            self._commit(lambda _: _active(restarted(resync, page.floor, page.total)))
        self._page = page
        if page.end < page.total:  # the relay reads it while this page is applied
            self._requests.send(page.floor, page.end)
        return True

    def _wait(self, reply: SnapshotReply) -> None:
        if reply.is_refused:
            self._note_delay(f"the relay cannot take a snapshot: {reply.delay}", is_stalled=True)
        elif reply.floor < self._lowest_floor:
            self._note_delay("the source's versions are below those of its last snapshot", is_stalled=True)
        elif not self.resync.floor:
            self._commit(lambda _: replace(self.resync, floor=reply.floor, delay=reply.delay, is_stalled=False))
        elif self.resync.is_stalled and self.resync.delay != _SILENCE:  # the scan that has failed may fail again
            self._note_delay(self.resync.delay, is_stalled=True)
        else:
            self._note_delay(reply.delay, is_stalled=False)

    def _next_entries(self) -> Sequence[Change]:
        assert self._page is not None
        start = self.resync.position - self._page.position
        return self._page.entries[start : start + self._rows]

    def _apply(self, connection: Connection) -> Resync:
        entries = self._next_entries()
        layout, marks = self._read(connection)
        superseded, behind = self._versions(connection, layout).list_entries(entries, self.resync.floor)
        late = []
        current = []
        for place, entry in enumerate(entries):
            if place in superseded:
                continue
            if place in behind:
                late.append(entry)
            elif entry.payload:  # if a deletion was applied and the row exists, the sweep finds it
                current.append(entry)
        payload = next((entry.payload for entry in entries if entry.payload), None)
        fields = _FIELDS.decode(payload or "{}")  # all payloads of a snapshot have the same
        caught_up = write_rows(connection, layout, late, fields)
        corrected = write_rows(connection, layout, current, fields)
        if payload:
            self._copies.keep_complete(connection, self.copy.topic, self.outbox, marks, layout.identities(fields))
        later = _counting(self.resync, missing=corrected.inserted, different=corrected.updated, behind=sum(caught_up))
        return replace(later, position=later.position + len(entries))

    def _reject_entry(self, error: Exception) -> None:
        """Pass over one entry. Its row exists in the source, so it is marked as listed.

        If the key is at fault, the source may have been given another key. No row is then known to be extra.
        """
        [entry] = self._next_entries()
        later = replace(self.resync, position=self.resync.position + 1)
        if not entry.payload:  # the sweep counts it, if the row exists
            self._commit(lambda _: _active(later))
            return
        later = _rejecting(later, entry.key, error)

        def mark_listed(connection: Connection) -> Resync:
            layout, _ = self._read(connection)
            self._versions(connection, layout).list_entries([entry], later.floor)
            return later

        try:
            self._commit(mark_listed)
        except (psycopg.Error, ValueError) as key_error:
            if not _is_caused_by_row(key_error):
                raise
            self._commit(lambda _: replace(later, may_delete=False))

    # --- the sweep ---

    def _sweep(self) -> None:
        """Examine the next rows, and delete or count the unlisted ones."""
        resync = self.resync
        with self._transaction() as connection:
            query(connection, _PREPARE)
            layout, _ = self._read(connection)
            keys, last = self._versions(connection, layout).unlisted_after(resync.swept, self._rows, resync.floor)
        # After that read, so that the answer includes every outbox that has written one of its rows.
        if (keys or resync.swept is None) and (outboxes := self._outboxes()) != [self.outbox]:
            self._commit(lambda _: _active(replace(resync, outboxes=outboxes, is_swept=True)))
        elif last is None:
            pure_table = resync.pure_table if resync.differences.kept else layout.oid
            self._commit(lambda _: _active(replace(resync, pure_table=pure_table, is_swept=True)))
        elif keys and resync.may_delete:
            later = replace(resync, swept=last)
            self._attempt(
                lambda connection: _counting(later, extra=self._delete(connection, keys)),
                lambda error: self._commit(lambda _: _rejecting(later, keys[0], error)),
            )
        else:
            self._commit(lambda _: _active(_counting(replace(resync, swept=last), kept=len(keys))))
            self._rows = min(2 * self._rows, _MAX_ROWS)

    def _delete(self, connection: Connection, keys: Sequence[str]) -> int:
        """Delete the rows that no event has changed since the floor, and return their number."""
        layout, _ = self._read(connection)
        floor = self.resync.floor
        superseded = self._versions(connection, layout).advance(keys, [floor] * len(keys))
        extra = [Change(key, floor, "") for place, key in enumerate(keys) if place not in superseded]
        return write_rows(connection, layout, extra, ()).deleted

    # --- transactions ---

    def _read(self, connection: Connection) -> tuple[Layout, Marks]:
        layout, marks = self._copies.read_for_writing(connection, self.copy)
        if layout.key_identity != self.resync.key:
            raise Superseded
        check_key(layout, marks[self.outbox].source)
        return layout, marks[self.outbox]

    def _versions(self, connection: Connection, layout: Layout) -> CopyVersions:
        return CopyVersions(connection, self._copies, self.copy.topic, layout)

    def _attempt(self, work: Callable[[Connection], Resync], reject: Callable[[Exception], None]) -> None:
        """Commit the next rows. If they fail or take too long, take fewer next time, or else reject the only one."""
        started = clock.monotonic()
        try:
            self._commit(lambda connection: _active(work(connection)))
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

    def _commit(self, work: Callable[[Connection], Resync]) -> None:
        """Run `work`, and store the resync that it returns in the same transaction."""
        with self._transaction() as connection:
            query(connection, _PREPARE)
            later = work(connection)
            store = self._copies.finish if later.is_swept else self._copies.advance
            if not store(connection, self.copy.topic, self.outbox, self.resync, later):
                raise Superseded
        self.resync = later
        self._renewal.reset(_MAX_POLL_SECONDS)


def _is_caused_by_row(error: Exception) -> bool:
    """A ValueError comes from a key with another number of columns, or from a character that cannot be sent."""
    return not isinstance(error, psycopg.Error) or (error.sqlstate or "").startswith(_ROW_ERRORS)


def _active(resync: Resync) -> Resync:
    return replace(resync, delay=None, is_stalled=False)


def _counting(resync: Resync, **counts: int) -> Resync:
    earlier = resync.differences
    totals = {name: getattr(earlier, name) + count for name, count in counts.items()}
    return replace(resync, differences=dataclasses.replace(earlier, **totals))


def _rejecting(resync: Resync, key: str, error: Exception) -> Resync:
    if not resync.differences.rejected:
        differences = dataclasses.replace(resync.differences, rejected_key=key)
        resync = replace(resync, differences=differences, error=storable(SafeError(error).summary()))
    return _active(_counting(resync, rejected=1))
