"""Time limits that do not expire when a busy machine stalls the test or a server."""

from __future__ import annotations

import pytest
import sqlalchemy

from consumer.worker import maintenance
from outbox.diagnostics.monitoring import detailed_overview
from tests.support.deadlines import long_diagnostic_timeouts as long_diagnostic_timeouts

_SECONDS = 60


@pytest.fixture(autouse=True)
def _extend_time_limits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A test of one of these limits sets it again. Child processes inherit only the environment variables."""
    for name in (
        "outbox.metrics.gauges.SCRAPE_WAIT_SECONDS",
        "outbox.metrics.gauges._DATABASE_TIMEOUT_SECONDS",
        "outbox.relay.context._TIME_SLICE_SECONDS",
        "outbox.relay.recovery.lost_events._SCAN_TIMEOUT_SECONDS",
        "outbox.postgres.partitioned_table._IDLE_TIMEOUT_SECONDS",
        "outbox.postgres.partitioned_table._STATEMENT_TIMEOUT_SECONDS",
        "outbox.store.moves._IDLE_TIMEOUT_SECONDS",
    ):
        monkeypatch.setattr(name, _SECONDS)
    monkeypatch.setattr(detailed_overview, "__defaults__", ("public", _SECONDS))
    if "postgres_url" in request.fixturenames or "own_postgres" in request.fixturenames:  # others test the defaults
        for name in ("OUTBOX_REDIS_TIMEOUT_SECONDS", "CONSUMER_REDIS_TIMEOUT_SECONDS"):
            monkeypatch.setenv(name, str(_SECONDS))


@pytest.fixture
def maintenance_keeps_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker's maintenance reconnects twice a minute to discard the handlers' session settings. Skip that.

    Each new session warms its caches again, which dominates tests that start many workers or advance their clock.
    """

    def skip_next_invalidation(connection: sqlalchemy.Connection) -> object:
        vars(connection)["invalidate"] = lambda: vars(connection).pop("invalidate")
        return driver_connection(connection)

    driver_connection = maintenance.driver_connection
    monkeypatch.setattr(maintenance, "driver_connection", skip_next_invalidation)
