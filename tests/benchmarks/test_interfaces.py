"""The ``interfaces`` suite times every command, page and action, or says why it does not."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Any

from flask import Flask
from typer.main import get_command

from benchmarks.suites import interfaces
from benchmarks.workload import repairs
from consumer.cli import app as consumer_app
from consumer.dashboard.app import add_pages, create_app
from outbox.cli import app as outbox_app
from outbox.settings import DashboardSettings

NOT_TIMED = {name for names in interfaces.NOT_TIMED.values() for name in names}


def command_names(name: str, command: Any) -> Iterator[str]:
    if not hasattr(command, "commands"):
        yield name
        return
    for word, subcommand in command.commands.items():
        yield from command_names(f"{name} {word}", subcommand)


def test_every_command_is_timed_or_exempt() -> None:
    names = {*command_names("outbox", get_command(outbox_app)), *command_names("consumer", get_command(consumer_app))}
    lines = interfaces.COMMANDS + interfaces.CHANGING_COMMANDS + interfaces.SPECIAL_COMMANDS
    lines += tuple(command.text for command in repairs.COMMANDS)
    timed = {name for name in names if any(f"{line} ".startswith(f"{name} ") for line in lines)}
    assert names - timed == {name for name in NOT_TIMED if not name.startswith("/")}


def test_every_page_is_timed_or_exempt() -> None:
    app = Flask(__name__)
    add_pages(app, DashboardSettings(database_url="postgresql:///unused", redis_url="redis://localhost"), "public")
    routes = app.url_map.bind("localhost")
    paths = [page.partition("?")[0].format(number=1, job=uuid.uuid4()) for page in interfaces.PAGES]
    timed = {routes.match(path, return_rule=True)[0].rule for path in paths}
    pages = {rule.rule for rule in app.url_map.iter_rules() if "GET" in (rule.methods or ())}
    assert pages - timed == {name for name in NOT_TIMED if name.startswith("/")}


def test_every_action_is_timed() -> None:
    settings = DashboardSettings(database_url="postgresql:///unused", redis_url="redis://localhost")
    app = create_app(settings, "a token for this test", "public")
    routes = app.url_map.bind("localhost")
    urls = [*interfaces.SESSION_ACTIONS, repairs.RUN_NOW.text, *(action.text for action in repairs.ACTIONS)]
    paths = [url.partition("?")[0].format(job=uuid.uuid4()) for url in urls]
    timed = {routes.match(path, "POST", return_rule=True)[0].rule for path in paths}
    assert timed == {rule.rule for rule in app.url_map.iter_rules() if "POST" in (rule.methods or ())}
