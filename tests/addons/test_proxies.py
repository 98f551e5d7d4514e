"""The library works, and its safeguards stay effective, when a tracer puts connections and cursors in proxies."""

from pathlib import Path

import pytest

from tests.support.user_project import run_pytest

CASES = Path(__file__).with_name("proxy_cases.py")
VARIANTS = "applications_connection"


@pytest.mark.long
@pytest.mark.parametrize("selection", [f"not {VARIANTS}", pytest.param(VARIANTS, marks=pytest.mark.extended)])
def test_application_under_a_tracer(tmp_path, postgres_url, redis_url, selection):
    files = {"test_cases.py": CASES.read_text()}
    code, output = run_pytest(tmp_path, "-k", selection, files=files, DATABASE_URL=postgres_url, REDIS_URL=redis_url)
    assert code == 0, output
