"""Check, damage and resync the store's kept copy of the products."""

import re
from contextlib import suppress

from tests.support.waiting import eventually

TABLE = "CREATE TABLE kept_products (id bigint PRIMARY KEY, cents int, name text)"
#: The aliases and the cast make the result independent of the schema changes.
_SOURCE = "SELECT id, cents, name::text FROM products AS source (id, cents, name)"
#: The traffic never changes a product with a negative ID, so only a resync can correct these rows.
_DAMAGE = """
    DELETE FROM kept_products WHERE id = -1;
    INSERT INTO kept_products VALUES (-101, 1, 'extra'), (-102, 1, 'extra');
    UPDATE kept_products SET cents = cents + 1 WHERE id IN (-2, -3, -4);
"""
_COUNTS = re.compile(r"\d+ missing, \d+ extra, \d+ different.*")
#: The exit code and the counts of `consumer resync`.
_HEALTHY = 0, ["0 missing, 0 extra, 0 different"]
_DAMAGED = 3, ["1 missing, 2 extra, 3 different; these rows were corrected"]


class KeptCopy:
    """Call `check` directly before each resync, which would otherwise correct a lost event as if it were only late."""

    def __init__(self, catalog, store, traffic, tally):
        self._catalog = catalog
        self._store = store
        self._traffic = traffic
        self._tally = tally
        self.violations = []

    def differing_rows(self):
        return set(self._catalog.rows(_SOURCE)) ^ set(self._store.rows("TABLE kept_products"))

    def check(self, timeout_seconds):
        """Wait until the copy equals its source. The traffic pauses, so that no later change can correct a row."""
        with self._traffic.pause:
            with suppress(AssertionError):
                eventually(lambda: not self.differing_rows(), timeout_seconds, poll_seconds=0.05)
            if rows := self.differing_rows():
                self.violations.append(f"{len(rows)} kept products did not catch up: {list(rows)[:5]}")
        self._tally["comparisons of the kept copy"] += 1

    def resync_healthy(self):
        self._resync("healthy", _HEALTHY)

    def resync_damaged(self):
        self._store.db.execute(_DAMAGE)
        self._resync("damaged", _DAMAGED)

    def _resync(self, condition, expected):
        status, output = self._store.command("resync", "tests.faults.soak.endurance.services:shelf", "--yes")
        if (status, _COUNTS.findall(output)) != expected:
            self.violations.append(f"the resync of a {condition} copy exited with code {status}: {output[-1000:]}")
        self._tally[f"resyncs of a {condition} copy"] += 1


def unrequested_resyncs(log):
    """Return a violation if the workers ran any resync besides the fill, because no `check` has preceded it."""
    resyncs = log.count("action=resync_finished")
    return [f"the workers ran {resyncs} resyncs, but only the fill was due"] if resyncs > 1 else []
