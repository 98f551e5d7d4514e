"""Run the files in docs/how-to/testing.md as a pytest project."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.user_project import ROOT, run_pytest

PAGE = (ROOT / "docs/how-to/testing.md").read_text()


@pytest.mark.long
def test_example_project_passes(tmp_path: Path, postgres_url: str, redis_url: str) -> None:
    files = dict(re.findall(r"<!-- file: (\S+) -->\n```python\n(.*?)```", PAGE, re.DOTALL))
    assert files.keys() == {
        "myapp.py",
        "conftest.py",
        *(f"test_{name}.py" for name in ("producer", "tasks", "schedules", "handlers", "end_to_end")),
    }
    assert PAGE.count("```python") == len(files)
    status, output = run_pytest(tmp_path, files=files, DATABASE_URL=postgres_url, REDIS_URL=redis_url)
    assert (status, "6 passed" in output) == (0, True), output


def test_all_fixtures_are_documented() -> None:
    plugin = (ROOT / "pytest_outbox.py").read_text()
    fixtures = set(re.findall(r"^@pytest\.fixture.*\ndef (outbox_\w+)", plugin, re.MULTILINE))
    table = PAGE[PAGE.index("| Fixture |") :]
    assert set(re.findall(r"^\| `(outbox_\w+)` \|", table, re.MULTILINE)) == fixtures


@pytest.mark.parametrize("name", ["seed", "shuffled", "times", "strict"])
def test_deliver_option_is_documented(name: str) -> None:
    from inspect import signature

    from consumer.testing import Rehearsal

    assert name in signature(Rehearsal.deliver).parameters
    assert f"{name}=" in PAGE
