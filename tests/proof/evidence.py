"""Store the latest proof results in ``docs/explanation/evidence.json``, each with the commit that produced it."""

from __future__ import annotations

import datetime
import hashlib
import json
import subprocess
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT

RESULTS = ROOT / "docs/explanation/evidence.json"
#: What the wheel is built from, apart from its README and license.
SOURCE = ("outbox", "consumer", "migrations", "pytest_outbox.py", "pyproject.toml")


def _git(root: Path, *arguments: str) -> list[str]:
    result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=True)
    return result.stdout.splitlines()


def changed_source(commit: str, root: Path = ROOT) -> list[str]:
    """Return the source files that differ from the commit's, whether or not their changes are committed.

    Raises:
        CalledProcessError: The repository does not have the commit.
    """
    changed = _git(root, "diff", "--name-only", commit, "--", *SOURCE)
    untracked = _git(root, "ls-files", "--others", "--exclude-standard", "--", *SOURCE)
    return changed + untracked


def current_commit(root: Path = ROOT) -> str:
    """Return the abbreviated commit of the checkout, followed by ``-dirty`` if its source has changed."""
    try:
        [commit] = _git(root, "rev-parse", "--short=8", "HEAD")
        return f"{commit}-dirty" if changed_source(commit, root) else commit
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


#: Read when a proof starts, because the checkout can change while it runs.
COMMIT = current_commit()


def code_digest(*folders: str) -> str:
    """Return a digest of the source and of `folders`. A proof resumes only progress that has the same digest."""
    digest = hashlib.sha256()
    for name in (*SOURCE, *folders):
        for path in sorted([ROOT / name, *(ROOT / name).rglob("*")]):
            if path.is_file() and "__pycache__" not in path.parts:
                digest.update(path.read_bytes())
    return digest.hexdigest()[:12]


def stored_results() -> dict[str, dict[str, Any]]:
    return json.loads(RESULTS.read_text())


def record(name: str, figures: dict[str, Any]) -> None:
    """Replace a proof's stored results.

    Args:
        name: The Make target, such as ``crash-points``.
        figures: Values by the label shown on the page, such as ``{"scenarios": 14, "failures": 0}``.
    """
    results = stored_results()
    results[name] = {"date": datetime.date.today().isoformat(), "commit": COMMIT, **figures}
    RESULTS.write_text(json.dumps(dict(sorted(results.items())), indent=2, ensure_ascii=False) + "\n")
