"""A PostgreSQL primary with standbys and backups, and the fixtures that provide it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from consumer.operations.reconcile import reconcile
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.relay import Relay
from outbox.store import Store
from pytest_outbox import missing
from tests.outbox.installations import install_outbox
from tests.support.proxy import Proxy, port_of, through
from tests.support.relay_harness import RelayHarness, ledger
from tests.support.restore import BINARIES
from tests.support.standby import PRIMARY, base_backup


@pytest.fixture
def binaries(request: pytest.FixtureRequest) -> Path:
    return BINARIES.get(getattr(request, "param", max(BINARIES, default=""))) or missing("no pg_basebackup here")


@pytest.fixture
def failover(
    binaries: Path,
    own_postgres: Callable[..., PostgresServer],
    own_valkey: Callable[..., ValkeyServer],
    database_url: str,
) -> Iterator[FailoverSetup]:
    with ExitStack() as stack:
        yield FailoverSetup(stack, binaries, own_postgres, own_valkey().url, database_url)


class FailoverSetup:
    """An outbox behind a redirectable proxy. The consumer's database is on a separate server."""

    def __init__(
        self,
        stack: ExitStack,
        binaries: Path,
        start: Callable[..., PostgresServer],
        redis_url: str,
        ledger_url: str,
        **settings: str,
    ) -> None:
        self._stack, self._start, self._redis_url, self.binaries = stack, start, redis_url, binaries
        self.primary = start(setup=install_outbox, binaries=binaries, settings=PRIMARY | settings)
        self.proxy = stack.enter_context(Proxy(port_of(self.primary.url)))
        self.old = self.harness(self.primary.url)
        self.consumer = self.harness(ledger_url)

    def harness(self, url: str) -> RelayHarness:
        return self._stack.enter_context(RelayHarness(url, self._redis_url))

    def standby(self, name: str = "standby") -> PostgresServer:
        return self._start(data_dir=base_backup(self.primary, self.binaries, name), binaries=self.binaries)

    def relay(self, **options: Any) -> Relay:
        """Create a relay that connects through the proxy."""
        return self.old.relay(database_url=through(self.proxy, self.primary.url), batch_rows=3, **options)

    def redirect(self, server: PostgresServer) -> RelayHarness:
        """Redirect the proxy to another server."""
        self.proxy.redirect(port_of(server.url))
        return self.harness(server.url)

    def extra(self, outbox: RelayHarness) -> set[str]:
        """Return the IDs that `consumer reconcile` reports as extra."""
        with outbox.connect() as recorded, self.consumer.connect() as processed:
            now = Store().events.now(recorded)
            since = now - timedelta(days=1)
            return {str(i) for i in reconcile(ledger, recorded, processed, since=since, now=now).extra}
