"""Store the latest proof results in ``docs/explanation/evidence.json``, the source of the evidence page."""

from __future__ import annotations

import datetime
import json
from typing import Any

from tests.support.paths import ROOT

RESULTS = ROOT / "docs/explanation/evidence.json"


def record(name: str, figures: dict[str, Any]) -> None:
    """Replace a proof's stored results.

    Args:
        name: The Make target, such as ``crash-points``.
        figures: Values by the label shown on the page, such as ``{"scenarios": 14, "failures": 0}``.
    """
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    results[name] = {"date": datetime.date.today().isoformat(), **figures}
    RESULTS.write_text(json.dumps(dict(sorted(results.items())), indent=2, ensure_ascii=False) + "\n")
