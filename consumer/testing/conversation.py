"""Run real relays and workers for one test, in rounds. The pytest fixture ``outbox_run`` calls this module.

In a *round*, each database's relay publishes what has been recorded, and then each consumer's worker runs until it is
idle. Rounds share their relays and workers, because starting them takes much longer than a round. Those that have run
before look for retries and outboxes only at intervals, so only a round of new ones proves that no work is left.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from unittest.mock import patch

from consumer.handlers import Consumer
from consumer.processing.calls.lifespan import LifespanUser
from consumer.testing.delays import Delays
from consumer.testing.servers import Servers
from consumer.worker import Worker
from consumer.worker.connections import create_transport
from outbox.errors import DatabaseUnavailable
from outbox.relay import Relay

#: A conversation counts as endless after this many rounds, or once its handlers have recorded this many events. The
#: second limit stops one that multiplies. Both start again whenever time has advanced.
MAX_ROUNDS = 1000
MAX_EVENTS = 25_000


class Conversation:
    """One call of ``outbox_run``.

    Attributes:
        outcomes: The deliveries of all rounds, counted by outcome.
    """

    def __init__(self, servers: Servers, delays: Delays, consumers: Sequence[Consumer]) -> None:
        self._servers = servers
        self._delays = delays
        self._consumers = consumers
        self._rounds = 0
        self._recorded = 0
        self.outcomes: Counter[str] = Counter()

    def run(self, *, follow: bool, advance: timedelta | None) -> None:
        """Run one round, or else follow the conversation for the duration of `advance`.

        Raises:
            AssertionError: The conversation does not end.
        """
        if not follow and advance is None:
            self._run_one_round()
            return
        with ExitStack() as lifespans:
            for consumer in self._consumers:
                lifespans.enter_context(LifespanUser(consumer))
            self._follow(advance or timedelta(0))

    def _follow(self, remaining: timedelta) -> None:
        """Let time pass only while no work is left, and stop at each due time, from which new delays then count."""
        while True:
            # Read before the round, which then delivers whatever this omits as already due.
            wait = self._delays.shortest()
            with ExitStack() as stack:
                relays = [stack.enter_context(closing(Relay(each))) for each in self._servers.relay_settings()]
                workers = [stack.enter_context(self._worker(each)) for each in dict.fromkeys(self._consumers)]
                if not self._run_round(relays, workers):
                    if wait is None or wait > remaining:
                        break
                    self._pass_time(wait)
                    remaining -= wait
                while self._run_round(relays, workers) or self._delays.release_due():
                    pass
        self._pass_time(remaining)

    def _pass_time(self, duration: timedelta) -> None:
        if duration:
            self._delays.shorten(duration)
        self._rounds = 0
        self._recorded = 0

    def _run_round(self, relays: Sequence[Relay], workers: Sequence[Worker]) -> bool:
        """Return whether the round had any work."""
        published = sum(map(_publish, relays))
        if self._rounds:  # the first round has the test's own events, or those that have become due
            self._recorded += published
        if self._recorded > MAX_EVENTS:
            raise self._endless(f"its handlers have recorded more than {MAX_EVENTS:,} events")
        before = self.outcomes.total()
        for worker in workers:
            while outcomes := self._fetch(worker):
                if outcomes == {"retry"}:  # it may be due again at once, so this must count as a round
                    break
        if not published and self.outcomes.total() == before:
            return False
        self._rounds += 1
        if self._rounds > MAX_ROUNDS:
            raise self._endless(f"it still has work after {MAX_ROUNDS:,} rounds")
        return True

    def _run_one_round(self) -> None:
        for settings in self._servers.relay_settings():
            with closing(Relay(settings)) as relay:
                _publish(relay)
        for consumer in self._consumers:
            with self._worker(consumer) as worker:
                while self._fetch(worker):
                    pass

    @contextmanager
    def _worker(self, consumer: Consumer) -> Iterator[Worker]:
        # The stream has the test's events. "latest" would skip them, and "earliest" would wait for a relay.
        start = None if consumer.start in ("latest", "earliest") else consumer.start
        settings = self._servers.consumer_settings(consumer)
        if consumer.handler_table.ignores_others:  # it would wait for the reports of other workers
            with closing(create_transport(settings)) as transport:
                transport.workers.declare_complete()
        with patch.multiple(consumer, schedules=[], start=start):
            worker = Worker(consumer, settings)
        with closing(worker), patch.object(consumer, "start", start):
            try:
                yield worker
            except DatabaseUnavailable as error:
                # The worker can report a wrong database only after it has connected to it.
                if self._servers.is_foreign(consumer):
                    error.add_note(
                        f"consumer {consumer.name} does not use the test's database. Bind its sessionmaker to the "
                        "outbox_engine fixture, or connect its engine to that fixture's URL with a do_connect listener"
                    )
                raise

    def _fetch(self, worker: Worker) -> set[str]:
        """Process one fetch, and return the outcomes that it had."""
        counts = {str(outcome): number for outcome, number in worker.run_once().items()}
        self.outcomes.update(counts)
        return set(counts)

    def _endless(self, reason: str) -> AssertionError:
        latest = ", ".join(self._servers.latest_types())
        return AssertionError(
            f"the conversation does not end: {reason}. The latest events are: {latest}. Look for handlers that answer "
            "each other in a loop. If the conversation is finite, call outbox_run without follow in a loop instead"
        )


def _publish(relay: Relay) -> int:
    """Run a relay until it is idle, and return the number of new events and jobs."""
    total = 0
    while sealed := relay.run_once().sealed:
        total += sealed
    return total
