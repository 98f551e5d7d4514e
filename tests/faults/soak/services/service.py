"""A consumer with its database and its worker process."""

import json
import signal

from consumer.ledger.gaps import list_gaps
from tests.faults.soak import processes, products
from tests.faults.soak.services import verdict, worker
from tests.support.waiting import eventually

TOPICS = ("accounts", "clicks")


class Service:
    """One consumer name. A renamed consumer is a new `Service` on the same database.

    Args:
        launch: Starts a module as a process that uses `database`.
        forbidden: The IDs of the events that it must not apply.
    """

    def __init__(self, name, database, launch, *, start, order, sabotage, with_copy, forbidden):
        self.name = name
        self.database = database
        self._launch = launch
        self._start = start
        self._options = {"name": name, "start": start, "order": order, "sabotage": sabotage, "with_copy": with_copy}
        self._forbidden = forbidden
        self._owed_since = 0.0
        self._process = None

    def join(self, delay_seconds):
        """Start for the first time, and wait until the database has recorded that."""
        self.start(delay_seconds=delay_seconds)
        registered = "SELECT count(*) FROM consumer_retention WHERE consumer = %s"
        eventually(lambda: self.database.one(registered, self.name), message=f"{self.name} has joined")
        if self._start == "latest":
            self._owed_since = self.database.one("SELECT started_at FROM starts WHERE consumer = %s", self.name)

    def state_start_if_needed(self):
        """Wait until the worker has decided about its topics. If one needs ``start``, restart it with "earliest"."""

        def guards():
            return [gap for gap in list_gaps(self.database.db, "public", self.name) if gap.guards_start]

        def is_decided():
            found = guards()
            return not found or any(gap.needs_start for gap in found)

        eventually(is_decided, 60, message=f"{self.name} has checked its topics")
        if guards():
            self.stop()
            self._options["start"] = "earliest"
            self.start()

    def start(self, topics=TOPICS, delay_seconds=0):
        options = self._options | {"topics": topics, "delay_seconds": delay_seconds}
        self._process = self._launch(worker.__name__, json.dumps(options))

    def stop(self, number=signal.SIGTERM):
        assert self._process.poll() is None, f"{self.name} exited with status {self._process.returncode}"
        assert not processes.stop([self._process], number), f"{self.name} ignored {number.name}"

    def effects(self, before=float("inf")):
        query = "SELECT event_id::text FROM effects WHERE consumer = %s AND applied_at < %s"
        return [event_id for (event_id,) in self.database.db.execute(query, (self.name, before))]

    def violations(self, journal):
        gaps = list_gaps(self.database.db, "public", self.name)
        if self._start is None:  # its handler might also need events of the copy's topic, so their gap is a true report
            gaps = [gap for gap in gaps if (gap.stream, gap.state) != (products.TOPIC, "skipped")]
        evidence = verdict.violations(
            journal, self.effects(), gaps, owed_since=self._owed_since, forbidden=self._forbidden
        )
        return [f"{self.name} {name} ({len(cases)}), such as {cases[0]}" for name, cases in evidence.items()]
