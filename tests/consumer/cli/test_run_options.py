"""Invalid options of ``consumer run``."""

from __future__ import annotations

import pytest

from consumer import Consumer
from consumer.cli import app, services
from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError
from tests.support import cached_cli


@pytest.fixture(autouse=True)
def without_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DATABASE_URL", "postgresql://localhost/unused")
    monkeypatch.setenv("REDIS_URL", "redis://localhost")
    monkeypatch.setattr(services, "load_or_report", lambda _: Consumer("wallet", topics=["accounts"]))
    for name in ("configure_logging", "install_console_handler", "_run_in_process"):
        monkeypatch.setattr(services, name, lambda *_, **__: None)


def run(*options: str) -> None:
    result = cached_cli.invoke(app, ["run", "shop:wallet", *options], catch_exceptions=False)
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("name", ["concurrency", "processes"])
def test_an_invalid_number_names_the_flag_and_the_setting(name: str) -> None:
    with pytest.raises(SettingsError, match=rf"--{name}\b.*CONSUMER_{name.upper()}"):
        run(f"--{name}", "0")


def test_an_invalid_variable_is_not_attributed_to_a_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUMER_PROCESSES", "0")
    with pytest.raises(SettingsError, match="CONSUMER_PROCESSES") as caught:
        run("--concurrency", "2")
    assert "--" not in str(caught.value)


@pytest.mark.parametrize("variable", ["CONSUMER_THREADS", "consumer_threads"])
def test_a_removed_variable_stops_the_command_and_names_its_successor(monkeypatch, variable):
    monkeypatch.setenv(variable, "8")
    with pytest.raises(SettingsError, match=r"CONSUMER_THREADS.*CONSUMER_CONCURRENCY"):
        run("--concurrency", "8")


@pytest.mark.parametrize("value", ["", " ", '""'])
def test_a_removed_variable_that_is_empty_counts_as_unset(monkeypatch, value):
    monkeypatch.setenv("CONSUMER_THREADS", value)
    run()


def test_an_unknown_argument_is_refused():
    with pytest.raises(SettingsError, match="(?i)threads"):
        ConsumerSettings(threads=8)
