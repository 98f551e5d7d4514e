"""A kept copy in the soak test: its checks, resyncs, and schema changes of its source.

The copy must follow every fault unaided. An operator acts only on a report of ``outbox status``, with the remedy that
the manual gives. A resync of an intact or a damaged copy must count exactly the damaged rows.
"""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import psycopg

from tests.faults.soak import products
from tests.faults.soak.network import Fault
from tests.faults.soak.restores import RecoveryError
from tests.support.waiting import eventually

if TYPE_CHECKING:
    from tests.faults.soak.run import Soak

RESYNCED, DAMAGED = "intact copies resynced", "damaged copies resynced"
LENGTHENED, RENAMED = "recorded columns lengthened", "recorded columns renamed"
UNLISTED, CONVERTED = "unlisted columns added or dropped", "recorded columns converted"
NAMES = (RESYNCED, DAMAGED, LENGTHENED, RENAMED, UNLISTED, CONVERTED)
#: Tally keys.
RESYNCS, SCHEMA_CHANGES, COMPARISONS = "resyncs by command", "schema changes", "comparisons of the kept copy"
LOST_INSERTIONS = "rows deleted from the kept copy after their insertion was lost"

#: One missing, two extra and three different rows, with keys that no writer uses.
_DAMAGE = """
    DELETE FROM public.prices WHERE id = 'r1';
    INSERT INTO public.prices (id) VALUES ('x1'), ('x2');
    UPDATE public.prices SET cents = -1 WHERE id IN ('r2', 'r3', 'r4')
"""
_SOURCE_STATE = "SELECT (SELECT max(epoch) FROM public.outbox_epoch), repaired FROM public.outbox_recordings"
_COMPARED_STATE = """
    SELECT (outcome #>> '{source,epoch}')::integer, (outcome #>> '{source,repaired}')::bigint
    FROM public.consumer_copies WHERE resync IS NULL
"""
_AGES = "SELECT extract(epoch FROM clock_timestamp() - inserted_at)::float8 FROM public.prices WHERE id = ANY (%s)"
#: Longest time from an insertion to its commit.
_TRANSACTION_SECONDS = 5.0
#: Exit code of `consumer resync` if it found wrong rows.
_WRONG = 3


class KeptCopy:
    """Creates the recorded table and its copy, and injects their faults.

    Attributes:
        consumer: The name of the consumer that keeps the copy.
        facts: Counts to add to the tally.
    """

    def __init__(self, soak: Soak) -> None:
        self.consumer = "billing" if soak.separate_database else "ledger"
        self.facts: Counter[str] = Counter()
        self._soak, self._source, self._database = soak, soak.database, soak.databases[self.consumer]
        with self._source.connect() as connection:
            products.create_source(connection)
        with self._database.connect() as connection:
            connection.execute(products.COPY)

    def faults(self) -> dict[str, Fault]:
        return {
            RESYNCED: self._resync_intact,
            DAMAGED: self._resync_damaged,
            LENGTHENED: self._lengthen,
            RENAMED: self._rename,
            UNLISTED: self._add_or_drop_unlisted,
            CONVERTED: self._convert,
        }

    # --- checks ---

    def check(self) -> None:
        """Pause the writers until the copy equals its source and the status has no problem of either.

        Call this before anything that causes a resync, which would conceal a wrong row.

        Raises:
            RecoveryError: That does not happen in time.
        """
        with self._soak.writers.paused():
            self._expect(lambda: self._is_right() or self._reports_lost_insertions(), "the copy follows its source")
            if not self._is_right():
                self._delete_lost_insertions()
        self.facts[COMPARISONS] += 1

    def final_violations(self) -> list[str]:
        """Check the copy once its workers have no resync left to run."""
        try:
            self._settle()
        except RecoveryError as error:
            return [str(error)]
        finally:
            self.facts[products.WRONG_ROWS] = self._compare().total
        return []

    def _settle(self) -> None:
        def has_compared() -> bool:
            return self._database.rows(_COMPARED_STATE) == self._source.rows(_SOURCE_STATE)

        self._expect(has_compared, "a worker finishes the resync that is due")
        self.check()

    def _is_right(self) -> bool:
        return not self._compare().total and not self._problems()

    def _reports_lost_insertions(self) -> bool:
        """Whether the only fault is a report of extra rows, and each was inserted while the source lost commits."""
        found, windows = self._compare(), self._source.loss_windows
        if found.missing or found.different or not windows:
            return False
        for (age,) in self._database.rows(_AGES, found.extra):
            inserted_at = time.monotonic() - age
            if not any(since - _TRANSACTION_SECONDS <= inserted_at <= until for since, until in windows):
                return False
        problems = self._problems()
        return bool(problems) and all("that its source lacks" in problem for problem in problems)

    def _delete_lost_insertions(self) -> None:
        missing, extra, different = self._resync()
        if missing or different:
            raise RecoveryError(f"a resync for extra rows also found {missing} missing and {different} different rows")
        self.facts[LOST_INSERTIONS] += extra
        self._expect(self._is_right, "consumer resync deletes the rows whose insertion was lost")

    def _compare(self) -> products.Differences:
        with self._source.connect() as source, self._database.connect() as copy:
            return products.compare(copy, source)

    def _problems(self) -> list[str]:
        problems = json.loads(self._soak.command("outbox", "status", "--json"))["problems"]
        codes = ("copy-unsynced", "table-unrecorded")
        return [f"{each['code']}: {each['what']}" for each in problems if each["code"] in codes]

    def _expect(self, condition: Callable[[], bool], message: str) -> None:
        with suppress(AssertionError):
            eventually(condition, self._soak.stall_seconds, ignoring=(subprocess.CalledProcessError,), poll_seconds=0.5)
            return
        state = f"the kept copy has {self._compare()}; status: {self._problems()}"
        raise RecoveryError(f"not within {self._soak.stall_seconds} s: {message}; {state}")

    # --- resyncs ---

    def _resync_intact(self) -> None:
        self._settle()
        self._expect_counts(0, 0, 0)

    def _resync_damaged(self) -> None:
        self._settle()  # otherwise a worker's resync could correct the damage first
        with self._database.connect() as connection:
            connection.execute(_DAMAGE)
        self._expect_counts(1, 2, 3)

    def _expect_counts(self, *expected: int) -> None:
        """Resync under writes, which must not count as wrong rows."""
        self._soak.writers.allow_more()
        if (found := self._resync()) != expected:
            raise RecoveryError(f"a resync found {found} missing, extra and different rows instead of {expected}")
        self.check()

    def _resync(self) -> tuple[int, ...]:
        """Run `consumer resync`, and return its counts of missing, extra and different rows."""
        target = f"tests.faults.soak.handlers:{self.consumer}"
        run = partial(self._soak.command, "consumer", "resync", target, "--yes", consumer=self.consumer)
        try:
            code, output = 0, run()
        except subprocess.CalledProcessError as error:
            code, output = error.returncode, error.cmd[-1]
        found = re.search(r"(\d+) missing, (\d+) extra, (\d+) different", output)
        counts = tuple(map(int, found.groups())) if found else ()
        if not counts or code != (_WRONG if any(counts) else 0):
            raise RecoveryError(f"consumer resync exited with code {code}: {output}")
        self.facts[RESYNCS] += 1
        return counts

    # --- schema changes ---

    def _lengthen(self) -> None:
        self._alter(f"ALTER name TYPE varchar({(self._columns()[1].display_size or 0) + 1})")

    def _rename(self) -> None:
        name = self._columns()[2].name
        self._alter(f"RENAME {name} TO {'price' if name == 'cents' else 'cents'}")

    def _add_or_drop_unlisted(self) -> None:
        self._alter("DROP note" if self._columns()[-1].name == "note" else "ADD note text DEFAULT 'unlisted'")

    def _convert(self) -> None:
        """Change every row without an event. The status must report that, and its remedy must correct the copy."""
        self.check()
        column = self._columns()[2]
        new_type = "bigint" if column.type_display == "int4" else "integer"
        self._alter(f"ALTER {column.name} TYPE {new_type} USING {column.name} + 1")
        self._soak.writers.allow_more()
        self._expect(lambda: "table-unrecorded" in " ".join(self._problems()), "the status reports the conversion")
        self._soak.command("outbox", "record-rows", "public.products", "--yes")
        self.check()

    def _columns(self) -> list[psycopg.Column]:
        with self._source.connect() as connection:
            return products.columns(connection)

    def _alter(self, action: str) -> None:
        with self._source.connect() as connection:
            connection.execute(f"ALTER TABLE public.products {action}")
        self.facts[SCHEMA_CHANGES] += 1
