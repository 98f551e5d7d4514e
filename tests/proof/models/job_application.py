"""The application on which `job_machine` operates: a task and two schedules, in releases that differ in their names."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Self

import psycopg
from sqlalchemy import create_engine, make_url, text

from consumer import Consumer, Envelope, Retry, current_job
from tests.proof.models.job_promises import PERIOD_SECONDS

NAME, QUEUE, TASK = "office", "chores", "remind"
#: The ``catch_up`` of each schedule, by the first name of its function.
SCHEDULES = {"bill": True, "sweep": False}
#: Only `Reject` makes a dead letter.
_RETRY = Retry(attempts=1000, first_seconds=60, longest_seconds=60)
_EFFECT = text("INSERT INTO effects (source, number) VALUES (:source, :number)")

#: Surrounds each run. It receives the job, `TASK` or a schedule, and the call's number or the tick.
Watcher = Callable[[Envelope, str, int], AbstractContextManager[None]]


def create_tables(database_url: str) -> None:
    """Create an effects table that allows duplicates."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE effects (source text, number bigint)")


@dataclass(frozen=True, slots=True)
class Release:
    """A version of the source.

    Attributes:
        renames: The schedules whose functions were renamed, once for each rename.
        typed: The schedules that state their first name in ``type``.
    """

    renames: tuple[str, ...] = ()
    typed: frozenset[str] = frozenset()

    def renamed(self, schedule: str) -> Self:
        return replace(self, renames=(*self.renames, schedule))

    def with_types(self) -> Self:
        return replace(self, typed=frozenset(self.renames))

    def function_name(self, schedule: str) -> str:
        count = self.renames.count(schedule)
        return f"{schedule}_{count}" if count else schedule


class Application:
    """One process's copy of a release. Its functions commit their effects before the watcher can fail them."""

    def __init__(self, database_url: str, release: Release, watch: Watcher) -> None:
        self.engine = create_engine(make_url(database_url).set(drivername="postgresql+psycopg"))
        self.consumer = Consumer(NAME, queues=[QUEUE], database=self.engine, retry=_RETRY)
        self._watch = watch

        @self.consumer.task(type=TASK)
        def remind(number: int) -> None:
            self._run(current_job(), TASK, number)

        self.remind = remind
        for schedule in SCHEDULES:
            self._add_schedule(schedule, release)

    def _add_schedule(self, schedule: str, release: Release) -> None:
        def function(job: Envelope) -> None:
            assert job.run_at
            self._run(job, schedule, int(job.run_at.timestamp()))

        function.__name__ = function.__qualname__ = release.function_name(schedule)
        type = schedule if schedule in release.typed else None
        every = timedelta(seconds=PERIOD_SECONDS)
        self.consumer.periodic(every=every, catch_up=SCHEDULES[schedule], type=type)(function)

    def _run(self, job: Envelope, source: str, number: int) -> None:
        with self._watch(job, source, number), self.engine.begin() as connection:
            connection.execute(_EFFECT, {"source": source, "number": number})
