"""Invalid options of ``consumer run``."""

from __future__ import annotations

import pytest

from consumer import Consumer
from consumer.cli import app, services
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


@pytest.mark.parametrize("name", ["concurrency", "threads", "processes"])
def test_an_invalid_number_names_the_flag_and_the_setting(name: str) -> None:
    with pytest.raises(SettingsError, match=rf"--{name}\b.*CONSUMER_{name.upper()}"):
        run(f"--{name}", "0")


def test_an_invalid_variable_is_not_attributed_to_a_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CONSUMER_PROCESSES", "0")
    with pytest.raises(SettingsError, match="CONSUMER_PROCESSES") as caught:
        run("--concurrency", "2")
    assert "--" not in str(caught.value)


def test_threads_and_concurrency_must_agree() -> None:
    run("--threads", "2", "--concurrency", "2")
    with pytest.raises(SettingsError, match=r"--threads 2.*--concurrency 3"):
        run("--threads", "2", "--concurrency", "3")
