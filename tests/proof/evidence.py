"""What the proofs found when they last ran: ``docs/explanation/evidence.json``, from which the page beside it has its figures."""

from __future__ import annotations

import datetime
import json
from typing import Any

from tests.support.paths import ROOT

RESULTS = ROOT / "docs/explanation/evidence.json"


def record(name: str, figures: dict[str, Any]) -> None:
    """Put the figures of a whole run in the place of its last one's.

    Args:
        name: Of the Make target that repeats it: ``crash-points``.
        figures: Names in words, as a reader of the page shall see them, with numbers or texts: ``{"scenarios": 14, "failures": 0}``.
    """
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    results[name] = {"date": datetime.date.today().isoformat(), **figures}
    RESULTS.write_text(json.dumps(dict(sorted(results.items())), indent=2, ensure_ascii=False) + "\n")
