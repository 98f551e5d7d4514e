"""``consumer run --reload`` and ``outbox dev MODULE:NAME``."""

from __future__ import annotations

import signal
import sys
import uuid
from collections.abc import Iterator

import psycopg
import pytest
from dotenv import dotenv_values

from consumer.cli import app, reloading, services
from outbox import record
from outbox.errors import SettingsError
from tests.support import cached_cli
from tests.support.consumer_harness import ConsumerHarness, credit
from tests.support.probing import refusing_port
from tests.support.process_tree import HANDLERS, effects, send
from tests.support.process_tree import site as site
from tests.support.tagged_processes import TAG_VARIABLE, tagged_processes
from tests.support.terminal import wait_for_startup
from tests.support.waiting import eventually

PRINTING = """
from consumer import Consumer
wallet = Consumer("ledger", topics=["accounts"])
wallet.on("credited")(lambda event, session: print("handled", event.id, flush=True))
"""


@pytest.fixture
def tag() -> Iterator[dict[str, str]]:
    """An environment variable that marks processes. None may outlive the test."""
    value = uuid.uuid4().hex
    yield {TAG_VARIABLE: value}
    eventually(lambda: not tagged_processes(value))


def test_reload_without_watchfiles_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "watchfiles", None)
    monkeypatch.setattr("outbox.cli.commands.stop_on_signals", lambda stop: None)
    with pytest.raises(SettingsError, match='`reload` extra: run pip install "watchfiles'):
        reloading.run_with_reload(["shop:wallet"], [], 1)


def test_reload_lets_the_application_load_its_own_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """The application may call ``load_dotenv()`` on import, which only the child does."""
    children: list[list[str]] = []
    monkeypatch.delenv("REDIS_URL", raising=False)
    monkeypatch.setattr(services, "configure_logging", lambda *_: None)
    monkeypatch.setattr(services, "run_with_reload", lambda arguments, *_: children.append(arguments))
    assert cached_cli.invoke(app, ["run", "shop:wallet", "--reload"]).exit_code == 0
    assert [arguments[-1] for arguments in children] == ["shop:wallet"]


@pytest.mark.long
def test_reload_survives_a_syntax_error_and_does_not_count_a_crash(tag: dict[str, str], site: ConsumerHarness) -> None:
    """One counted delivery would dead-letter the event, and an unreleased one would stay claimed for an hour."""
    limits = {"CONSUMER_MAX_DELIVERIES": "1", "CONSUMER_CLAIM_SECONDS": "3600", "CONSUMER_DRAIN_SECONDS": "0.1"}
    (event,) = send(site, "hang")
    process = site.run("consumer", "run", "shop:wallet", "--reload", "--log-format", "json", **limits, **tag)
    eventually(site.starts.read_text)
    site.hand_out(HANDLERS + "def broken(:\n")
    eventually(lambda: '"reload_waits"' in site.output().partition("SyntaxError")[2])
    (site.folder / "go").touch()
    site.hand_out(HANDLERS)
    eventually(lambda: effects(site) == {event: 1})
    assert '"action": "consumer_started"' in site.output()
    assert site.dead() == 0
    process.kill()


@pytest.mark.long
@pytest.mark.xdist_group("dev")  # the command prefers fixed ports
def test_dev_runs_servers_relay_and_consumer_until_ctrl_c(tag: dict[str, str], site: ConsumerHarness) -> None:
    site.hand_out(PRINTING)
    process = site.run("outbox", "dev", "shop:wallet", "--embedded", **tag)
    wait_for_startup(process, site.folder / "output", "action=consumer_started")
    env_file = site.folder / ".outbox.env"
    url = dotenv_values(env_file)["DATABASE_URL"]
    with psycopg.connect(url.replace("+psycopg", "")) as connection:
        record(connection, event := credit())
    eventually(lambda: f"handled {event.id}" in site.output())
    process.send_signal(signal.SIGINT)
    assert process.wait(120) == 0
    assert tagged_processes(tag[TAG_VARIABLE]) == []
    assert site.output().count("action=consumer_stopped") == site.output().count("action=relay_stopped") == 1
    assert not env_file.exists()


@pytest.mark.long
def test_dev_uses_configured_servers_and_exits_with_its_consumer(tag: dict[str, str], site: ConsumerHarness) -> None:
    assert site.run("outbox", "dev", "missing:wallet", "--no-reload", **tag).wait(120) == 1
    assert "DATABASE_URL and REDIS_URL" in site.output()
    assert "export" not in site.output()
    assert "'missing'" in site.output()


@pytest.mark.long
def test_dev_suggests_embedded_servers_if_the_configured_database_is_down(site: ConsumerHarness) -> None:
    url = f"postgresql://127.0.0.1:{refusing_port()}/db"
    assert site.run("outbox", "dev", "shop:wallet", DATABASE_URL=url).wait(120) == 1
    assert "--embedded" in site.output().partition("error:")[2]
