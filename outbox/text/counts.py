"""Format counts for display."""


class LowerBound(int):
    """A count that may be too low, as is any sum with it. The format ``,`` shows it as ``1,000+``; JSON does not."""

    def __add__(self, other: int) -> int:
        return LowerBound(int(self) + int(other)) if isinstance(other, int) else NotImplemented

    __radd__ = __add__

    def __format__(self, spec: str) -> str:
        if spec.endswith(","):
            return format(f"{int(self):,}+", spec.removesuffix(","))
        return super().__format__(spec)


def format_count(count: int, noun: str) -> str:
    """Return the count with a noun that has a regular plural: ``1 event``, ``2,000 events``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_number(count: int | None) -> str:
    """Return the count with thousands separators, or ``?`` if it is unknown."""
    return "?" if count is None else f"{count:,}"
