"""A snapshot window reader for store tests."""

from __future__ import annotations

from outbox.envelope import ROW
from outbox.store import BEGINNING, POSITION, Batch, Store, Window
from tests.support.relay_harness import TOPIC, RelayHarness

START = Window(BEGINNING, BEGINNING, 0, False)

MIB = 1 << 20

EVENT_ID = ROW.index("event_id")


class Reader:
    """Reads window after window as the relay does, without sealing; keeps the batches."""

    def __init__(self, harness: RelayHarness, rows: int = 1000, size_bytes: int = MIB) -> None:
        self.connection, self.store = harness.connect(autocommit=True), Store()
        self.rows, self.size_bytes, self.window = rows, size_bytes, START
        self.batches: list[tuple[Batch, list[str]]] = []
        self.store.windows.force_generic_plans(self.connection)  # as the relay does

    def read(self) -> list[str]:
        """Return the IDs of all new events."""
        return [event_id for page in self.pages() for event_id in page]

    def pages(self) -> list[list[str]]:
        pages = []
        while True:
            if self.window.open:
                rows, done, _ = self.store.windows.page(self.connection, self.window, self.rows, self.size_bytes)
            else:
                poll = self.store.windows.poll(self.connection, self.window, self.rows, self.size_bytes)
                self.window = poll.window
                rows = poll.rows
                done = poll.done
                if not self.window.open:
                    return pages
            window = self.window
            assert rows or done
            last = rows[-1][POSITION] if rows else window.after + 1
            batch = Batch(
                len(self.batches) + 1, "", 1, window.prev, window.snap, window.after, last, done, max(len(rows), 1)
            )
            self.window = batch.rest
            if rows:
                pages.append([row[EVENT_ID] for row in rows])
                self.batches.append((batch, pages[-1]))
            if done:
                return pages

    def assert_repeatable(self) -> None:
        """Assert that rereading each batch returns the same events."""
        for batch, ids in self.batches:
            assert [row[EVENT_ID] for row in self.store.windows.read_batch(self.connection, batch, TOPIC)] == ids
