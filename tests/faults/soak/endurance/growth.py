"""Compare the end of a run with its first quarter."""

import statistics
from dataclasses import dataclass

#: The increase that counts as noise, by unit, as a ratio and an amount. Growth must exceed both.
_NOISE = {
    "MiB": (1.05, 0),
    "KiB": (1.25, 64),
    "ms": (1.5, 0),
    "rows": (1.25, 20),
    "elements": (1.25, 20),
    "keys": (1.1, 10),
    "sockets": (1, 6),  # a pool keeps the connections of its busiest moment, which can come at any time
}
_NOISE_OF_OTHER_COUNTS = (1, 3)


@dataclass(frozen=True)
class Comparison:
    name: str
    early: float
    late: float

    @property
    def has_grown(self):
        unit = self.name.rpartition(", ")[2]
        ratio, amount = _NOISE.get(unit, _NOISE_OF_OTHER_COUNTS)
        return self.late > self.early * ratio and self.late > self.early + amount

    def __str__(self):
        return f"{self.early:12,.1f} {self.late:12,.1f}  {self.name}"


def compare(samples):
    """Compare each figure's averages over the second and the last eighth. In the first, the tables are filling."""
    length = max(1, len(samples) // 8)
    early = samples[length : 2 * length]
    late = samples[-length:]
    names = sorted({name for sample in early + late for name in sample})
    return [Comparison(name, _average(early, name), _average(late, name)) for name in names]


def violations(comparisons):
    return [f"has grown: {each}" for each in comparisons if each.has_grown]


def _average(samples, name):
    """Return the median of a latency, which has outliers, and the mean of any other figure.

    A table's size rises and falls with each cleanup, so its median depends on where in that cycle the samples begin.
    """
    values = [sample.get(name, 0) for sample in samples]
    if name.endswith(", ms"):
        return statistics.median(values)
    return statistics.fmean(values)
