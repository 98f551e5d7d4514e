"""Relays and consumers with the one thing taken out that a promise rests on: ``python -m tests.faults.sabotage WHAT…``.

The soak has to complain about each of them, or it proves nothing. Each does its work, wrongly, and none just stops.
"""

from __future__ import annotations

import hashlib
import random
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from sqlalchemy import text
from sqlalchemy.orm import Session

from consumer import Envelope
from consumer.ledger import Entity, Ledger
from consumer.processing.runner import Runner
from consumer.processing.transactions import Transactions
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import relay as relays
from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.store import BEGINNING, Store, Window
from outbox.transport import StreamTransport
from outbox.transport.redis.relayed import Script
from tests.faults.soak.handlers import consumer, note_effect


def acknowledges_first() -> None:
    """What is read is acknowledged before it is processed: lost when the process dies in between."""
    read = StreamTransport.read

    def at_once(self: StreamTransport, group: str, *arguments: Any) -> Any:
        found = read(self, group, *arguments)
        self.ack(group, found)
        return found

    StreamTransport.read = at_once  # type: ignore[method-assign]


def _disable_chained_claims() -> None:
    """Route every event through `Ledger.claim` and `Ledger.lock_versions`, so that one patch covers all events."""
    Transactions._opening = lambda *_: []  # type: ignore[method-assign]


def _misread_versions(change: Callable[[int], int | None]) -> None:
    _disable_chained_claims()
    lock_versions = Ledger.lock_versions

    def misread(*arguments: Any) -> dict[Entity, int | None]:
        return {entity: version and change(version) for entity, version in lock_versions(*arguments).items()}

    Ledger.lock_versions = misread  # type: ignore[method-assign,assignment]


def skips_barrier() -> None:
    """Acknowledge asynchronous commits without flushing or checking them."""
    Runner._confirm = lambda *_, **__: False  # type: ignore[method-assign]


def skips_row_check() -> None:
    """The barrier flushes, but does not notice commits that PostgreSQL has lost."""
    confirm, barrier = Runner._confirm, Transactions.barrier
    # The search for duplicates shares the query, and would drop events even without a crash.
    Runner._confirm = lambda self, items, **_: confirm(self, items)  # type: ignore[method-assign]
    Transactions.barrier = lambda self, ids: dict.fromkeys(ids, "applied") | barrier(self, ids)  # type: ignore[method-assign]


def keeps_no_ledger() -> None:
    """The row of an event is never inserted."""
    _disable_chained_claims()
    skips_barrier()  # it would report the missing rows
    Ledger.claim = lambda _self, _connection, ids, *_: set(ids)  # type: ignore[method-assign,assignment]


def forgets_duplicates() -> None:
    """The row of an event is inserted, and nobody looks whether it was there before."""
    _disable_chained_claims()
    claim = Ledger.claim

    def all_of_them(self: Ledger, connection: Any, ids: Any, *patience: Any) -> Any:
        claim(self, connection, ids, *patience)
        return set(ids)

    Ledger.claim = all_of_them  # type: ignore[method-assign]


def forgets_versions() -> None:
    """Applies whatever comes, in an order that many consumers might have: what stands first is not always processed first."""
    _misread_versions(lambda _: None)
    read = StreamTransport.read

    def in_any_order(self: StreamTransport, *arguments: Any) -> Any:
        found = read(self, *arguments)
        random.shuffle(found)
        return found

    StreamTransport.read = in_any_order  # type: ignore[method-assign]


def applies_versions_again() -> None:
    """A version is applied if it is as new as the one before it, not only if it is newer."""
    _misread_versions(lambda version: version - 1)


def reads_then_writes(event: Envelope, session: Session) -> None:
    """What handlers do that trust in being alone: two at once, and one's amount is gone."""
    note_effect(event, session)
    row = {"key": event.key}
    balance = session.scalar(text("SELECT amount FROM public.balances WHERE key = :key"), row)
    time.sleep(0.01)  # as one who asks another service: the two meet for certain
    row["amount"] = (balance or 0) + event.payload["amount"]
    session.execute(
        text(
            "INSERT INTO public.balances VALUES (:key, :amount) "
            "ON CONFLICT (key) DO UPDATE SET amount = excluded.amount"
        ),
        row,
    )


def polls_by_last_position() -> None:
    """What most outboxes do: everything visible above the last position."""

    def advance(self: Store, connection: Any, window: Window) -> Window:
        row = connection.execute("SELECT pg_current_snapshot()::text, max(position) FROM public.outbox").fetchone()
        return Window(BEGINNING, row[0], window.after, open=(row[1] or 0) > window.after)

    def look(self: Store, connection: Any, window: Window, *most: int) -> tuple[Window, Any, bool]:
        window = advance(self, connection, window)
        return window, *(self.page(connection, window, *most) if window.open else ([], True))

    Store.advance, Store.look = advance, look  # type: ignore[method-assign]


def publishes_backwards() -> None:
    """The newest of a batch first."""
    by_stream = relays._by_stream

    def backwards(*arguments: Any) -> Any:
        time.sleep(0.2)  # so that the next batch has some of one key
        return {stream: rows[::-1] for stream, rows in by_stream(*arguments).items()}

    relays._by_stream = backwards


def publishes_before_it_seals() -> None:
    """The batch is in the stream a moment before the database has it."""
    seal, publish = Store.seal, Relay._publish

    def begin(self: Store, connection: Any, *arguments: Any) -> Any:
        connection.execute("BEGIN")
        try:
            return seal(self, connection, *arguments)
        except BaseException:
            connection.execute("ROLLBACK")
            raise

    def publish_and_seal(self: Relay, *arguments: Any) -> None:
        publish(self, *arguments)
        time.sleep(0.1)
        self._connect().execute("COMMIT")

    Store.seal, Relay._publish = begin, publish_and_seal  # type: ignore[method-assign]
    relays._AHEAD = 0  # type: ignore[misc]  # what is at work beside it would be in the same transaction


def publishes_anywhere() -> None:
    """Without a look at the marker, so that nobody sees what the stream has lost."""
    script = StreamTransport._PUBLISH.text.replace("current ~= ARGV[1] or ", "")
    assert script != StreamTransport._PUBLISH.text
    StreamTransport._PUBLISH = Script(script, hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest())


def ignores_epochs() -> None:
    """Takes a batch for its own that was published before PostgreSQL went back."""
    Store.epoch = lambda *_: 1  # type: ignore[method-assign]
    Store.follow_timeline = lambda *_: False  # type: ignore[method-assign]
    Relay._compare_epochs = lambda *_: None  # type: ignore[method-assign]
    Relay._knows = lambda *_: True  # type: ignore[method-assign]


def trusts_strangers() -> None:
    """Entries that were deleted are not published again."""
    Relay._replace_missing = lambda *_: None  # type: ignore[method-assign]


RELAYS = {
    "polls-by-last-position": polls_by_last_position,
    "publishes-backwards": publishes_backwards,
    "trusts-strangers": trusts_strangers,
    "publishes-before-it-seals": publishes_before_it_seals,
    "publishes-anywhere": publishes_anywhere,
    "ignores-epochs": ignores_epochs,
}
CONSUMERS = {
    "acknowledges-first": acknowledges_first,
    "skips-barrier": skips_barrier,
    "skips-row-check": skips_row_check,
    "keeps-no-ledger": keeps_no_ledger,
    "forgets-duplicates": forgets_duplicates,
    "forgets-versions": forgets_versions,
    "applies-versions-again": applies_versions_again,
}


def main(whats: Sequence[str]) -> None:
    for what in whats:
        (RELAYS | CONSUMERS).get(what, lambda: None)()
    if RELAYS.keys() & whats:
        Relay(RelaySettings()).run()
        return
    made = consumer(reads_then_writes) if "reads-then-writes" in whats else consumer()
    Worker(made, ConsumerSettings()).run()


if __name__ == "__main__":
    main(sys.argv[1:])
