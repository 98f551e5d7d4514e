"""What built-in, wrapped and older transports offer beyond the `Transport` protocol."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import fields
from types import SimpleNamespace
from typing import Any

import pytest

from outbox.relay import Relay
from outbox.settings import RelaySettings
from outbox.transport import MemoryTransport, PendingEntry, Router, Transport
from outbox.transport.capabilities import Capabilities, capabilities_of
from tests.support.restore import records

NAMING = {"outboxes", "select_namespace"}
CHECKPOINTS = {"checkpoints", "look"}
REPORTS = {"reports", "workers", "losses", "presence"}
ALL = {*CHECKPOINTS, "backfills", *REPORTS, "leases", "delays", "pending_entries", "lost_entries", *NAMING}
ALL |= {"drop_results", "publication_times", "memory_usage", "discard_unread", "snapshots"}


class Forwarding:
    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)


def wrap(inner: Any, *names: str) -> Any:
    """Return a wrapper with only the methods of `Transport` and the attributes in `names`."""
    methods = [name for name in vars(Transport) if not name.startswith("_")]
    return SimpleNamespace(**{name: getattr(inner, name) for name in (*methods, *names)})


def offered(transport: Any) -> set[str]:
    capabilities = capabilities_of(transport)
    absent = Capabilities()
    names = [field.name for field in fields(capabilities)]
    return {name for name in names if getattr(capabilities, name) != getattr(absent, name)}


@pytest.fixture
def router(redis_url: str, prefix: str) -> Iterator[Router]:
    with closing(Router.from_url(redis_url, prefix=prefix)) as created:
        yield created


def test_built_in_transports_declare_their_capabilities(router: Router) -> None:
    assert offered(router) == ALL
    assert offered(Router(router.streams, router.lists)) == ALL - REPORTS
    assert offered(router.streams) == ALL - {*REPORTS, "delays", "drop_results"}
    assert offered(router.lists) == {
        *CHECKPOINTS,
        "backfills",
        "snapshots",
        "leases",
        "delays",
        "drop_results",
        "memory_usage",
        *NAMING,
    }
    assert offered(MemoryTransport()) == {"pending_entries"}


@pytest.mark.parametrize("wrapper", [Forwarding, lambda inner: wrap(inner, "capabilities")], ids=["all", "declaration"])
def test_forwarding_wrapper_keeps_every_capability(router: Router, wrapper: Callable[[Any], Any]) -> None:
    assert offered(wrapper(router)) == ALL
    assert capabilities_of(wrapper(router)).checkpoints is router.streams.checkpoints


def test_undeclared_transport_offers_at_most_pending_entries(router: Router) -> None:
    assert offered(wrap(router)) == set()
    assert offered(wrap(router, "pending_entries")) == {"pending_entries"}


def test_unrelated_attribute_of_the_same_name_is_not_a_declaration() -> None:
    transport = wrap(MemoryTransport())
    transport.capabilities = ["compression"]
    assert offered(transport) == set()


def test_replaced_pending_entries_takes_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    transport, entries = MemoryTransport(), {"payments": [PendingEntry("1", "worker", 1)]}
    pending_entries = capabilities_of(transport).pending_entries
    monkeypatch.setattr(transport, "pending_entries", lambda group, counts: entries)
    assert pending_entries is not None
    assert pending_entries("wallet", {"payments": 1}) == entries


@pytest.mark.long
@pytest.mark.parametrize(("transport", "warnings"), [(MemoryTransport(), 0), (wrap(MemoryTransport()), 1)])
def test_relay_warns_once_about_an_undeclared_transport(
    database_url: str, redis_url: str, caplog: pytest.LogCaptureFixture, transport: Transport, warnings: int
) -> None:
    with closing(Relay(RelaySettings(database_url=database_url, redis_url=redis_url), transport=transport)) as relay:
        relay.run_once()
        relay.run_once()
    assert len(records(caplog, "capabilities_undeclared")) == warnings
