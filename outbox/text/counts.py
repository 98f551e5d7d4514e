"""Format counts for display."""


def format_count(count: int, noun: str) -> str:
    """Return the count with a noun that has a regular plural: ``1 event``, ``2,000 events``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
