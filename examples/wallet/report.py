"""The demo's output: headings, steps, and expected and actual values."""

from __future__ import annotations

import sys
from typing import TextIO


class Report:
    """Prints progress and tracks failed checks."""

    def __init__(self, out: TextIO | None = None) -> None:
        self._out = out or sys.stdout
        self.checked = 0
        self.differing: list[str] = []

    def heading(self, text: str) -> None:
        """Print a scenario's heading."""
        self._print(f"\n{text}\n{'-' * len(text)}")

    def step(self, text: str) -> None:
        """Print the description of a step."""
        self._print(f"  {text}")

    def check(self, label: str, *, expected: object, actual: object) -> bool:
        """Print both values and return whether they are equal."""
        same = expected == actual
        self.checked += 1
        if not same:
            self.differing.append(label)
        verdict = "ok" if same else "DIFFERS"
        self._print(f"  {label + ' ':.<46} expected {expected!s:<8} actual {actual!s:<8} {verdict}")
        return same

    def summary(self) -> int:
        """Print the totals. Return exit status 0 if at least one check ran and all passed, otherwise 1."""
        if self.differing or not self.checked:
            self._print(f"\n{len(self.differing)} of {self.checked} values differ: {', '.join(self.differing)}")
            return 1
        self._print(f"\nAll {self.checked} values are as expected.")
        return 0

    def _print(self, text: str) -> None:
        print(text, file=self._out, flush=True)


def riyal(halala: int) -> str:
    """Format an amount in riyal: 25000 becomes ``250.00``."""
    return f"{halala // 100}.{halala % 100:02}"
