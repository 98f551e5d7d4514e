"""Tell the user how to install an optional dependency."""

from __future__ import annotations


def missing_extra(feature: str, extra: str) -> str:
    """Say that a feature requires an extra, and how to install it.

    The project is not on PyPI, so the command names a directory: installing by name could fetch someone else's package.
    """
    return f'{feature} requires the `{extra}` extra: run pip install ".[{extra}]" in your clone of outbox-consumer'
