"""Run a relay or consumer with safeguards removed: ``python -m tests.faults.sabotage NAME...``.

The proofs must detect each sabotage. A sabotaged process keeps running and produces wrong results.
"""

from __future__ import annotations

import dataclasses
import hashlib
import os
import random
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any
from unittest import mock

import msgspec
from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Envelope
from consumer.copies.pages import Page
from consumer.copies.state import Copies, list_copies
from consumer.ledger import Entity, processed
from consumer.ledger.processed import ProcessedMessages
from consumer.ledger.versions import Versions
from consumer.processing.barrier import Barrier
from consumer.processing.gateway import Gateway
from consumer.processing.lending import transactions as worker_transactions
from consumer.processing.lending.loan import Loan
from consumer.processing.lending.savepoints import Savepoints, Work
from consumer.processing.lending.transactions import WorkerTransactions
from consumer.settings import ConsumerSettings
from consumer.worker import Worker, feeds
from consumer.worker.deliveries import FETCHED, RUNNING, Deliveries
from consumer.worker.key_order.lanes import LaneOwnership
from consumer.worker.key_order.sequencer import Sequencer
from consumer.worker.restores.checkpoints import Checkpointer
from consumer.worker.restores.takeover import Comparison
from consumer.worker.sources import claimed
from outbox.postgres import row_security
from outbox.relay import Relay, loop, sealer
from outbox.relay.epochs import EpochTracker
from outbox.relay.publisher import Publisher
from outbox.relay.recovery import succession
from outbox.relay.recovery.catch_up import CatchUp
from outbox.relay.snapshots import server
from outbox.settings import RelaySettings
from outbox.store import BEGINNING, Window
from outbox.store.batches import BatchQueries
from outbox.store.epochs import EpochQueries
from outbox.store.windows import Poll, WindowQueries
from outbox.telemetry.logs import configure_logging
from outbox.transport import StreamTransport
from outbox.transport.redis.scripts import Script
from tests.faults.soak import handlers

#: Active patches. Closing the stack restores the original code.
patches = ExitStack()


def _patch(target: object, name: str, replacement: object) -> None:
    """Replace an attribute. Raises AttributeError if it does not exist."""
    patches.enter_context(mock.patch.object(target, name, replacement))


def acknowledges_first() -> None:
    """Acknowledge deliveries before processing them, so that a crash loses them."""
    read = StreamTransport.read

    def read_and_acknowledge(self: StreamTransport, group: str, *arguments: Any) -> Any:
        deliveries = read(self, group, *arguments)
        self.ack(group, deliveries)
        return deliveries

    _patch(StreamTransport, "read", read_and_acknowledge)


def _disable_chained_claims() -> None:
    """Route every event through `ProcessedMessages.insert` and `Versions.lock`, so that one patch covers all events."""
    _patch(worker_transactions, "first_statement", lambda *_: None)


def _misread_versions(change: Callable[[int], int | None]) -> None:
    _disable_chained_claims()
    lock = Versions.lock

    def misread(*arguments: Any) -> dict[Entity, Any]:
        versions = lock(*arguments)
        for entity, stored in versions.items():
            changed = change(stored.version) if stored else None
            versions[entity] = None if changed is None else stored._replace(version=changed)
        return versions

    _patch(Versions, "lock", misread)
    _patch(Versions, "advance_in_order", lambda _self, _connection, newest, *_: set(newest))


def skips_barrier() -> None:
    """Acknowledge asynchronous commits without flushing or checking them."""
    _disable_checkpoints()
    _patch(Barrier, "confirm", lambda *_, **__: False)


def skips_row_check() -> None:
    """Flush at the barrier, but ignore commits that PostgreSQL has lost."""
    _disable_checkpoints()
    confirm, execute = Barrier.confirm, Gateway.execute_barrier
    # The search for duplicates shares the query, and would drop events even without a crash.
    _patch(Barrier, "confirm", lambda self, transactions, items, **_: confirm(self, transactions, items))

    def find_all(self: Gateway, ids: Any, *arguments: Any, **options: Any) -> Any:
        return [outcome or "applied" for outcome in execute(self, ids, *arguments, **options)]

    _patch(Gateway, "execute_barrier", find_all)


def skips_delayed_barrier() -> None:
    """Acknowledge the durable commits of ``database=`` without finding them on the consumer's own connection."""
    _patch(Barrier, "confirm_delayed", lambda *_: True)


def keeps_no_ledger() -> None:
    """Never insert ledger rows."""
    _disable_chained_claims()
    skips_barrier()  # it would report the missing rows
    _patch(ProcessedMessages, "insert", lambda _self, _connection, ids, *_: set(ids))


def forgets_duplicates() -> None:
    """Insert ledger rows, but ignore conflicts."""
    _disable_chained_claims()
    claim = ProcessedMessages.insert

    def claim_all(self: ProcessedMessages, connection: Any, ids: Any, *arguments: Any) -> Any:
        claim(self, connection, ids, *arguments)
        return set(ids)

    _patch(ProcessedMessages, "insert", claim_all)


def forgets_versions() -> None:
    """Ignore stored versions, and shuffle deliveries to simulate concurrent workers."""
    _misread_versions(lambda _: None)
    read = StreamTransport.read

    def read_shuffled(self: StreamTransport, *arguments: Any) -> Any:
        deliveries = read(self, *arguments)
        random.shuffle(deliveries)
        return deliveries

    _patch(StreamTransport, "read", read_shuffled)


def applies_versions_again() -> None:
    """Also apply an event whose version equals the stored version."""
    _misread_versions(lambda version: version - 1)


def _disable_checkpoints() -> None:
    """Checkpoints flush commits and recover lost ones too, which would conceal a defect in the barrier."""
    _patch(Checkpointer, "verify", lambda self, **_: None)
    _patch(Checkpointer, "save", lambda self, streams: None)


def skips_checkpoint_check() -> None:
    """Save checkpoints, but treat every checkpoint in Redis as one that the database has."""

    def of(found: Any, stored: Any, takeover_seconds: float, is_joining: bool = False) -> Comparison:
        return Comparison([each for stream in found for each in stream.checkpoints], [], None, takeover_seconds)

    _patch(Comparison, "of", of)


def reads_then_writes() -> None:
    """Give the soak test a handler that loses concurrent updates."""

    def credit(event: Envelope, session: Session) -> None:
        handlers.record_effect(event, session)
        row = {"key": event.key}
        balance = session.scalar(text("SELECT amount FROM public.balances WHERE key = :key"), row)
        time.sleep(0.01)  # widens the race
        row["amount"] = (balance or 0) + event.payload["amount"]
        session.execute(
            text(
                "INSERT INTO public.balances VALUES (:key, :amount) "
                "ON CONFLICT (key) DO UPDATE SET amount = excluded.amount"
            ),
            row,
        )

    _patch(handlers, "ledger", handlers.consumer("ledger", credit))


def commits_for_real() -> None:
    """Let a handler's commit end the event's transaction. The savepoints are recreated, so that nothing notices."""
    commit = Loan.commit

    def commit_on_server(self: Loan, transaction: Work) -> None:
        commit(self, transaction)
        self.driver.send("COMMIT AND CHAIN", *(f"SAVEPOINT {each.name}" for each in self.savepoints._stack))

    _patch(Loan, "commit", commit_on_server)


def keeps_rolled_back_work() -> None:
    """Treat a handler's rollback as done without sending it."""
    roll_back = Savepoints._roll_back_to

    def forget(self: Savepoints, *arguments: Any) -> None:
        with mock.patch.object(self, "_send"):
            roll_back(self, *arguments)

    _patch(Savepoints, "_roll_back_to", forget)


def trusts_query_text() -> None:
    """Assume that a handler's query has not written, instead of asking the server."""
    _patch(Loan, "_has_written", lambda *_: False)


def unlocks_early() -> None:
    """Let a handler's advisory unlock take effect before the event commits."""
    _patch(Savepoints, "keep_advisory_locks", lambda _: None)


def skips_server_check() -> None:
    """Assume that the application's connections reach the consumer's own server."""
    _patch(WorkerTransactions, "check_same_server", lambda _: None)


def skips_transaction_check() -> None:
    """Assume that the application's connection is not in autocommit mode."""
    _patch(WorkerTransactions, "_require_transaction", lambda _: None)


def acknowledges_unfinished() -> None:
    """Acknowledge the fetched and running deliveries together with the finished ones."""
    acknowledge = Deliveries.acknowledge

    def acknowledge_all(self: Deliveries) -> None:
        acknowledge(self)
        if unfinished := claimed(self.of(FETCHED, RUNNING)):
            self._transport.ack(self._group, unfinished)

    _patch(Deliveries, "acknowledge", acknowledge_all)


def acknowledges_released() -> None:
    """Acknowledge deliveries instead of returning them to the other workers."""

    def acknowledge(self: Deliveries, deliveries: Any) -> None:
        if pending := claimed(deliveries):
            self._transport.ack(self._group, pending)

    _patch(Deliveries, "release_unowned", acknowledge)


def acknowledges_locked() -> None:
    """Count a delivery as finished although a locked row kept it from running."""
    _patch(sys.modules[Deliveries.__module__], "LOCKED", object())


def ignores_key_backlog() -> None:
    """Run an `Order.KEY` event although earlier events of its key have failed or are parked."""
    statement = processed._INSERT_KEYED.replace("WHEN EXISTS", "WHEN false AND EXISTS")
    assert statement != processed._INSERT_KEYED
    _patch(processed, "_INSERT_KEYED", statement)


def ignores_pending_entries() -> None:
    """Run an `Order.KEY` entry although the worker does not own the earlier pending entries."""
    _patch(Sequencer, "admit", lambda _, found: found)


def ignores_lane_owners() -> None:
    """Read every lane, whichever worker has its lease."""
    set_lanes = LaneOwnership._set_lanes
    _patch(LaneOwnership, "_set_lanes", lambda self, _: set_lanes(self, set(self._subscription.published)))


def polls_by_last_position() -> None:
    """Read visible rows above the last position, which skips transactions that commit late."""

    def advance(self: WindowQueries, connection: Any, window: Window) -> Window:
        row = connection.execute("SELECT pg_current_snapshot()::text, max(position) FROM public.outbox").fetchone()
        return Window(BEGINNING, row[0], window.after, open=(row[1] or 0) > window.after)

    def poll(self: WindowQueries, connection: Any, window: Window, max_rows: int, max_bytes: int, *_: Any) -> Poll:
        window = advance(self, connection, window)
        if not window.open:
            return Poll(window, rows=[], done=True, has_synchronous_standby=False)
        page = self.page(connection, window, max_rows, max_bytes)
        return Poll(window, rows=page.rows, done=page.done, has_synchronous_standby=False)

    _patch(WindowQueries, "advance", advance)
    _patch(WindowQueries, "poll", poll)


def publishes_backwards() -> None:
    """Publish each batch in reverse order."""
    group_by_stream = sealer.group_by_stream

    def backwards(*arguments: Any) -> Any:
        time.sleep(0.2)  # lets the next batch collect several events per key
        return {stream: rows[::-1] for stream, rows in group_by_stream(*arguments).items()}

    _patch(sealer, "group_by_stream", backwards)


def publishes_before_it_seals() -> None:
    """Publish each batch before committing it."""
    seal, publish = BatchQueries.seal, Publisher.publish

    def seal_uncommitted(self: BatchQueries, connection: Any, *arguments: Any) -> Any:
        connection.execute("BEGIN")
        try:
            return seal(self, connection, *arguments)
        except BaseException:
            connection.execute("ROLLBACK")
            raise

    def publish_and_commit(self: Publisher, *arguments: Any) -> None:
        publish(self, *arguments)
        time.sleep(0.1)
        self._context.connect().execute("COMMIT")

    _patch(BatchQueries, "seal", seal_uncommitted)
    _patch(sealer.Sealer, "_batch_for_poll", lambda _: None)
    _patch(Publisher, "publish", publish_and_commit)
    _patch(loop, "_SEAL_AHEAD", 0)  # the sealing thread would join the open transaction


def ignores_markers() -> None:
    """Publish without comparing the marker, so that data loss in Redis goes undetected."""
    script = StreamTransport._PUBLISH.text.replace("marker ~= ARGV[1] or ", "")
    assert script != StreamTransport._PUBLISH.text
    digest = hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()
    _patch(StreamTransport, "_PUBLISH", Script(script, digest))


def ignores_epochs() -> None:
    """Trust markers of batches that PostgreSQL lost in a failover."""
    _patch(EpochQueries, "current", lambda *_: 1)
    _patch(EpochQueries, "follow_timeline", lambda *_: False)
    _patch(EpochTracker, "verify", lambda *_: None)
    _patch(EpochTracker, "is_known", lambda *_: True)


def ignores_lease() -> None:
    """Take the publisher lease from any other database."""
    _patch(succession, "classify", lambda *_: None)


def ignores_row_security() -> None:
    """Run statements although row-level security can hide rows from them."""
    _patch(row_security, "_with_guard", lambda statement: statement)


def ignores_stream_owners() -> None:
    """Apply the events of any outbox."""
    _patch(feeds, "refused_feeds", lambda *_: [])


def ignores_deletions() -> None:
    """Do not republish entries that another client deleted."""
    _patch(CatchUp, "replace_missing", lambda *_: None)


def ignores_open_writers() -> None:
    """Take a snapshot without waiting for the transactions whose versions are below its floor."""
    _patch(server, "open_writers", lambda *_: set())


def ignores_entry_versions() -> None:
    """Compare a snapshot's entries as if the outbox had no event for any key."""
    decode = Page.of

    def without_versions(page: Any) -> Page:
        decoded = decode(page)
        entries = [msgspec.structs.replace(entry, version=0) for entry in decoded.entries]
        return dataclasses.replace(decoded, entries=entries)

    _patch(Page, "of", without_versions)


def ignores_stored_position() -> None:
    """Store a resync's progress even if the stored position is not the one from which the step began."""

    def unconditional(store: Callable[..., bool]) -> Callable[..., bool]:
        def store_anyway(self: Copies, connection: Any, topic: str, outbox: str, _earlier: Any, later: Any) -> bool:
            [state] = list_copies(connection, self.schema)
            return store(self, connection, topic, outbox, state.resync, later)

        return store_anyway

    _patch(Copies, "advance", unconditional(Copies.advance))
    _patch(Copies, "finish", unconditional(Copies.finish))


RELAYS = {
    "polls-by-last-position": polls_by_last_position,
    "publishes-backwards": publishes_backwards,
    "ignores-deletions": ignores_deletions,
    "publishes-before-it-seals": publishes_before_it_seals,
    "ignores-markers": ignores_markers,
    "ignores-epochs": ignores_epochs,
    "ignores-lease": ignores_lease,
    "ignores-row-security": ignores_row_security,
    "ignores-open-writers": ignores_open_writers,
}
CONSUMERS = {
    "acknowledges-first": acknowledges_first,
    "skips-barrier": skips_barrier,
    "skips-row-check": skips_row_check,
    "skips-delayed-barrier": skips_delayed_barrier,
    "skips-checkpoint-check": skips_checkpoint_check,
    "keeps-no-ledger": keeps_no_ledger,
    "forgets-duplicates": forgets_duplicates,
    "forgets-versions": forgets_versions,
    "applies-versions-again": applies_versions_again,
    "reads-then-writes": reads_then_writes,
    "commits-for-real": commits_for_real,
    "keeps-rolled-back-work": keeps_rolled_back_work,
    "trusts-query-text": trusts_query_text,
    "unlocks-early": unlocks_early,
    "skips-server-check": skips_server_check,
    "skips-transaction-check": skips_transaction_check,
    "acknowledges-unfinished": acknowledges_unfinished,
    "acknowledges-released": acknowledges_released,
    "acknowledges-locked": acknowledges_locked,
    "ignores-key-backlog": ignores_key_backlog,
    "ignores-pending-entries": ignores_pending_entries,
    "ignores-lane-owners": ignores_lane_owners,
    "ignores-stream-owners": ignores_stream_owners,
    "ignores-entry-versions": ignores_entry_versions,
    "ignores-stored-position": ignores_stored_position,
}
#: Name of the control run, which changes nothing.
CONTROL = "none"


def apply(name: str) -> None:
    """Apply a sabotage to this process. Raises KeyError for an unknown name."""
    if name != CONTROL:
        (RELAYS | CONSUMERS)[name]()


def main(names: Sequence[str]) -> None:
    configure_logging("info")  # the soak recognizes a justified warning by its action
    for name in names:
        apply(name)
    if RELAYS.keys() & names:
        Relay(RelaySettings()).run()
    else:
        Worker(getattr(handlers, os.environ["SOAK_CONSUMER"]), ConsumerSettings()).run()


if __name__ == "__main__":
    main(sys.argv[1:])
