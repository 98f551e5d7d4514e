"""Stop signals that skip or shorten waits."""

from outbox.retry import Stop


class RecordedWaits(Stop):
    """Records each requested delay in seconds instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.delays: list[float] = []

    def wait(self, seconds: float) -> bool:
        self.delays.append(seconds)
        return self.is_set()


class ShortWaits(Stop):
    """Counts waits and limits each to 20 ms."""

    calls = 0

    def wait(self, seconds: float) -> bool:
        self.calls += 1
        return super().wait(min(seconds, 0.02))
