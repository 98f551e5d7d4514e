"""Step workers until the status shows something. Each reading opens a connection, so there should be few."""

from collections.abc import Callable

from consumer.worker import Worker
from consumer.worker.pausing.limits import LIMITS_SECONDS
from tests.support import loop_clock
from tests.support.waiting import eventually


def step_until(condition: Callable[[], object], *workers: Worker) -> None:
    """Let the workers finish their work, until `condition` holds. Their reports are due after each failed check."""

    def holds() -> object:
        for worker in workers:
            while worker.run_once():
                pass
        if not (value := condition()):
            loop_clock.advance(LIMITS_SECONDS)
        return value

    eventually(holds)
