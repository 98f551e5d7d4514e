"""Harnesses for the ``consumer`` commands."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from consumer.worker import Worker
from tests.support.dead_letter_commands import DeadLetterCommands
from tests.support.deadlines import long_diagnostic_timeouts as long_diagnostic_timeouts
from tests.support.job_commands import JobCommands, mailer


@pytest.fixture
def cli(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[DeadLetterCommands]:
    monkeypatch.delenv("REDIS_URL", raising=False)  # the commands would add what that server reports
    created = DeadLetterCommands(database_url)
    yield created
    created.db.close()


@pytest.fixture
def jobs(database_url: str, redis_url: str, prefix: str) -> Iterator[JobCommands]:
    with ExitStack() as stack:
        yield JobCommands(database_url, redis_url, prefix, stack)


@pytest.fixture
def worker(jobs: JobCommands) -> Worker:
    created = jobs.worker(mailer())
    created.run_once()
    return created
