"""The steps that a deposit has reached. They are files, so they cross processes and survive a rollback."""

import time
from pathlib import Path


class MailError(Exception):
    """The failure of a wallet's first attempt."""


def mark(request, step):
    with _file(request, step).open("a") as file:
        file.write("x")


def count(request, step):
    file = _file(request, step)
    return file.stat().st_size if file.exists() else 0


def notify(request):
    """Fail a wallet's first attempt, and keep each later attempt's transaction open until the oracle has read."""
    if request["number"] == 1 and not count(request, "failed"):
        mark(request, "failed")
        raise MailError("injected failure")
    mark(request, "written")
    while not count(request, "read"):
        time.sleep(0.05)


def _file(request, step):
    return Path(f"deposit-{request['wallet']}-{request['number']}-{step}")
