"""Loading the consumer extension."""

import functools
import importlib.metadata
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from outbox import extension
from outbox.diagnostics.monitoring import status
from outbox.errors import SettingsError
from outbox.settings import DashboardSettings


@pytest.fixture(autouse=True)
def empty_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extension, "_load", functools.cache(extension._load.__wrapped__))


def test_installed_extension_implements_the_protocol() -> None:
    required = {name for name in vars(extension.ConsumerExtension) if not name.startswith("_")}
    assert required <= set(dir(extension.consumer_extension()))


@pytest.mark.parametrize("installed", [[], [importlib.metadata.EntryPoint("consumer", "shadowed.extension", "")]])
def test_status_works_without_the_extension(monkeypatch, caplog, database_url, redis_url, prefix, installed) -> None:
    settings = DashboardSettings(database_url=database_url, redis_url=redis_url, key_prefix=prefix)
    monkeypatch.setattr(importlib.metadata, "entry_points", lambda **_: installed)
    assert not status(settings).streams
    assert [record.action for record in caplog.records] == ["extension_missing"]
    with pytest.raises(SettingsError, match="shadowed" if installed else "reinstall"):
        extension.consumer_extension().load_dashboard()


def test_concurrent_callers_import_it_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def load() -> object:
        time.sleep(0.05)  # simulates a slow import
        return object()

    monkeypatch.setattr(importlib.metadata, "entry_points", lambda **_: [SimpleNamespace(load=load)])
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(lambda _: extension.consumer_extension(), range(4)))) == 1
