"""Write the files of docs/how-to/fastapi.md, and run its commands and its tests."""

from __future__ import annotations

import re
import subprocess
from contextlib import ExitStack
from functools import partial
from importlib.metadata import distribution
from pathlib import Path

import pytest

from outbox.embedded.system import random_free_port
from tests.support.snippets import ROOT, blocks, shown
from tests.support.terminal import terminal, wait_for_startup
from tests.support.user_project import run_pytest
from tests.support.waiting import eventually

PAGE = "docs/how-to/fastapi.md"
FILES = {block.name: block.text for block in blocks(ROOT / PAGE) if block.mark == "file"}


def commands(name: str) -> list[str]:
    """Return a block's commands, except for the activation of the virtual environment."""
    return re.findall(r"^\$ (?!\. \.venv)(.*)", shown(PAGE, name), re.MULTILINE)


def test_install_commands_name_existing_extras_and_packages() -> None:
    *_, ours, others = commands("install")
    extras = re.findall(r"\w+", ours.partition("[")[2])
    assert set(extras) <= set(distribution("outbox-consumer").metadata.get_all("Provides-Extra", []))
    for name in re.findall(r" '?(\w+)", others.removeprefix("pip install")):
        distribution(name)


@pytest.mark.long
def test_project_tests_pass(tmp_path: Path, postgres_url: str, redis_url: str) -> None:
    assert commands("tests")[-1] == "python -m pytest"
    status, output = run_pytest(tmp_path, files=FILES, forked=True, DATABASE_URL=postgres_url, REDIS_URL=redis_url)
    assert (status, "2 passed" in output) == (0, True), output


@pytest.mark.extended  # starts two servers, a relay, the workers and uvicorn
@pytest.mark.xdist_group("dev")  # `outbox dev` prefers fixed ports
def test_order_gets_a_receipt_and_points(tmp_path: Path) -> None:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    port = str(random_free_port())
    services, application = tmp_path / "services.log", tmp_path / "application.log"
    (dev,) = commands("services")
    start = "\n".join([*commands("application"), "wait"]).replace("8000", port)

    def answers(command: str, expected: str) -> bool:
        done = subprocess.run(["bash", "-c", command.replace("8000", port)], capture_output=True, text=True)
        return done.stdout == expected

    with ExitStack() as stack:
        process = stack.enter_context(terminal(f"exec {dev}", tmp_path, services))
        wait_for_startup(process, services, "action=consumer_started", count=2)
        stack.enter_context(terminal(start, tmp_path, application))
        requests = re.findall(r"^\$ (.*)\n(.*)", shown(PAGE, "requests"), re.MULTILINE)
        assert len(requests) == 2
        for command, expected in requests:
            eventually(partial(answers, command, expected), message=command, poll_seconds=0.2)
    (mail,) = re.findall(r"`(Mail to .*?)`", (ROOT / PAGE).read_text())
    assert services.read_text().count(mail) == 1
