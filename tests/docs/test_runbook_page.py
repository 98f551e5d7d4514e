"""Follow the sections on tasks in docs/operations/runbook.md against a running worker."""

from __future__ import annotations

import re
import shlex
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import Engine

from tests.support.snippets import shown
from tests.support.terminal import run, terminal
from tests.support.waiting import eventually

PAGE = "docs/operations/runbook.md"
#: Order 1 fails at once, and order 2 waits for a retry that is not due during the test.
_SHOP = """
import os
from consumer import Consumer, Retry
from sqlalchemy import create_engine

mailer = Consumer("mailer", queues=["mail"])

@mailer.task(retry=Retry(first_seconds=600, reject_on=(KeyError,)))
def send_receipt(order_id: int):
    if not os.path.exists("fixed"):
        raise (KeyError if order_id == 1 else ConnectionError)("email")
    print("sent", order_id, flush=True)

if __name__ == "__main__":
    with create_engine(os.environ["DATABASE_URL"]).begin() as connection:
        print(send_receipt.enqueue(connection, 1), send_receipt.enqueue(connection, 2))
"""


@pytest.mark.extended  # starts a relay and a worker, and runs about ten commands
@pytest.mark.parametrize("remedy", ["rerun-task", "drop-task", "cancel-task"])
def test_failing_task_is_found_and_resolved(
    remedy: str, tmp_path: Path, outbox_engine: Engine, redis_url: str, prefix: str
) -> None:
    url = outbox_engine.url.render_as_string(hide_password=False)
    export = shlex.join(["export", f"DATABASE_URL={url}", f"REDIS_URL={redis_url}", f"OUTBOX_KEY_PREFIX={prefix}"])
    log = tmp_path / "worker.log"
    (tmp_path / "shop.py").write_text(_SHOP)

    def follow(name: str, job_id: str = "", options: str = "") -> str:
        commands = re.findall(r"^\$ (.*)", shown(PAGE, name).replace("JOB_ID", job_id), re.MULTILINE)
        return run(
            "\n".join([export, *(each if "--counts" in each else f"{each} {options}" for each in commands)]), tmp_path
        )

    with ExitStack() as stack:
        stack.enter_context(terminal(f"{export}; exec outbox relay", tmp_path, tmp_path / "relay.log"))
        stack.enter_context(terminal(f"{export}; exec consumer run shop:mailer", tmp_path, log))
        dead, waiting = run(f"{export}; python shop.py", tmp_path).split()
        eventually(lambda: {dead, waiting} <= set(follow("find-task").split()))
        details = follow("show-task", waiting)
        assert ("Traceback" in details, '{"order_id":2}' in details) == (True, True)

        (tmp_path / "fixed").touch()
        follow(remedy, options="--yes")
        remaining = {dead} if remedy == "cancel-task" else set()
        eventually(lambda: {dead, waiting} & set(follow("find-task").split()) == remaining)
        if remedy == "rerun-task":
            eventually(lambda: "of queue mail: completed" in follow("show-task", dead))
    sent = sorted(re.findall(r"^sent (\d)", log.read_text(), re.MULTILINE))
    assert sent == (["1", "2"] if remedy == "rerun-task" else [])
