"""Suggest corrections for misspelt names."""

from __future__ import annotations

import difflib
from collections.abc import Iterable


def closest_name(name: str, candidates: Iterable[str]) -> str | None:
    """Return the candidate that `name` most likely misspells, ignoring case, or None if none is similar."""
    by_lowercase = {candidate.lower(): candidate for candidate in sorted(candidates)}
    matches = difflib.get_close_matches(name.lower(), by_lowercase, n=1, cutoff=0.75)
    return by_lowercase[matches[0]] if matches else None
