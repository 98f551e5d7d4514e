"""The worker's and Django's log records for a failed task start at the task."""

import re

import pytest

from tests.support.waiting import eventually

TASKS = """
import logging
from django.db import connection
from outbox.logs import TextFormatter

logging.getLogger().addHandler(handler := logging.FileHandler("tracebacks.log"))
handler.setFormatter(TextFormatter("%(name)s %(message)s"))

@task
def divide():
    1 / 0

@task
async def divide_later():
    1 / 0

@task
def query():
    connection.cursor().execute("SELECT 'private'::integer")
"""


@pytest.mark.long
def test_tracebacks_start_at_the_task(project, tmp_path):
    project.module("tasks", TASKS)
    project.manage("migrate")
    project.shell("from shop.tasks import *; divide.enqueue(); divide_later.enqueue(); query.enqueue()")
    project.start("outbox_worker")
    # Each task logs three tracebacks: for its first attempt, its dead letter, and Django's record of the failure.
    expected = sorted(["divide", "divide_later", "query"] * 3)

    def first_functions():
        text = (tmp_path / "tracebacks.log").read_text()
        found = re.findall(r'most recent call last\):\n *File ".*", line \d+, in (\w+)', text)
        return len(found) >= len(expected) and sorted(found)

    assert eventually(first_functions, ignoring=(FileNotFoundError,)) == expected
