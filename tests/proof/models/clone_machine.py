"""`ConsumerMachine` under every order, whose consumer is renamed with `consumer clone` at any moment."""

from __future__ import annotations

from contextlib import closing
from itertools import islice
from typing import ClassVar
from unittest import mock

from hypothesis import strategies as st
from hypothesis.stateful import precondition, rule

from consumer.ledger import cloning
from consumer.operations.cloning import Clone
from outbox.errors import SettingsError
from outbox.transport import Router
from tests.proof.models.consumer_machine import ORDERS, WORKERS, ConsumerMachine
from tests.proof.models.stepped import SteppedLaneWorker
from tests.support.clocks import age_redis

#: What can happen after a step of the command.
MISHAPS = ("nothing", "old worker starts", "new worker starts", "Redis is emptied", "event arrives")


class CloneMachine(ConsumerMachine):
    """The model knows nothing of names, so each guarantee must hold across the rename."""

    ALWAYS = ("consumer_is_renamed",)
    orders: ClassVar[dict[str, str]] = ORDERS | dict.fromkeys(("paid", "new"), "key")
    worker_class = SteppedLaneWorker

    @rule(seconds=st.sampled_from([100, 4000]))
    def time_passes(self, seconds: int) -> None:
        super().time_passes(seconds)
        self.db.execute("UPDATE consumer_workers SET expires_at = now()")

    @precondition(lambda self: self.db.execute("SELECT 1 FROM consumer_positions").fetchone())
    @rule(
        interruptions=st.lists(st.tuples(st.integers(1, 6), st.sampled_from(MISHAPS)), max_size=2),
        during=st.tuples(st.integers(1, 4), st.sampled_from(MISHAPS)),
    )
    def consumer_is_renamed(self, interruptions: list[tuple[int, str]], during: tuple[int, str]) -> None:
        """Kill the workers wherever they are, and repeat the command until it succeeds.

        Args:
            interruptions: For each interrupted run, its number of steps and what happens afterwards.
            during: The same for a run that continues.
        """
        for each in self.workers.values():
            each.kill()
        try:
            self._rename(interruptions, during)
        finally:  # `teardown` would wait for the killed workers, and conceal the error
            self.workers = {name: self._worker(name, deployed=False) for name in WORKERS}
        self.idle = False

    def _rename(self, interruptions: list[tuple[int, str]], during: tuple[int, str]) -> None:
        old, new = self.group, f"{self.group}x"
        with (
            closing(Router.from_url(self.sandbox.redis_url)) as transport,
            mock.patch.dict(cloning.PAGED, dict.fromkeys(cloning.PAGED, 2)),
        ):
            command = Clone(self.db, transport, old, new)

            def begin(number: int, mishap: str):
                age_redis(self.sandbox.redis, 100)  # the killed workers no longer count as running
                plan = command.plan()
                steps = command.run(plan)
                before_finish = 2 + sum(plan.rows.values()) // 2
                list(islice(steps, min(number, before_finish)))
                self._cause(mishap, old, new)
                return steps

            for interruption in interruptions:
                begin(*interruption).close()
            steps = begin(*during)
            try:
                list(steps)
            except SettingsError:  # it has noticed a worker
                age_redis(self.sandbox.redis, 100)
                list(command.run(command.plan()))
        for table in ("message_failures", "dead_letters"):  # the guarantees concern the new consumer's
            self.db.execute(f"DELETE FROM {table} WHERE consumer = %s", (old,))  # noqa: S608 - constant
        self.group = new

    def _cause(self, mishap: str, old: str, new: str) -> None:
        if mishap == "Redis is emptied":
            self.redis_loses_everything()
        elif mishap == "event arrives":
            self.deliver("paid", "k1", len(self.entries) + 5, 1, None)
        elif mishap != "nothing":
            self.group = old if mishap == "old worker starts" else new
            worker = self._worker("direct", deployed=True)
            for _ in range(2):
                worker.iterate()
                self.time_passes(100)
            worker.kill()
            self.group = old
