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
    tested = (
        "producer",
        "tasks",
        "reminders",
        "handlers",
        "end_to_end",
        "context",
        "engine",
        "conversation",
        "databases",
    )
    assert files.keys() == {"myapp.py", "conftest.py", *(f"test_{name}.py" for name in tested)}
    assert PAGE.count("```python") == len(files)
    status, output = run_pytest(tmp_path, files=files, forked=True, DATABASE_URL=postgres_url, REDIS_URL=redis_url)
    assert (status, "9 passed" in output) == (0, True), output


_ASYNC_ENGINE = """
import asyncio
import pytest
from sqlalchemy import event, text
from sqlalchemy.ext.asyncio import create_async_engine
from consumer import Consumer

async_engine = create_async_engine("postgresql+{driver}://127.0.0.1:1/myapp")
engine = async_engine.sync_engine
accounts = Consumer("accounts", queues=["accounts"], database=async_engine)

@accounts.task
async def count():
    async with async_engine.begin() as connection:
        assert await connection.scalar(text("SELECT count(*) FROM outbox")) == 1

{fixture}

@pytest.mark.parametrize("repeat", range(2))
def test_it(outbox_run, repeat):
    async def scenario():
        async with async_engine.begin() as connection:
            await count.enqueue_async(connection)
        assert outbox_run(accounts) == {{"applied": 1}}

    asyncio.run(scenario())
"""


@pytest.mark.long
def test_engine_fixture_serves_async_engines(tmp_path: Path, postgres_url: str, redis_url: str) -> None:
    fixture = PAGE[PAGE.index("@pytest.fixture(autouse=True)") : PAGE.index("def test_wallet_is_opened")]
    files = {
        f"test_{driver}.py": _ASYNC_ENGINE.format(driver=driver, fixture=fixture) for driver in ("psycopg", "asyncpg")
    }
    status, output = run_pytest(tmp_path, files=files, forked=True, DATABASE_URL=postgres_url, REDIS_URL=redis_url)
    assert (status, "4 passed" in output) == (0, True), output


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
