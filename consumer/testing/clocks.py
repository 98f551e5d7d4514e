"""Support tests that set this process's clock, as with freezegun, while the servers keep the real time."""

from __future__ import annotations

import warnings
from contextlib import AbstractContextManager, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import LiteralString
from unittest.mock import patch

import psutil
from psycopg import sql

from consumer.ledger.admission import EXPIRES
from consumer.testing.servers import Servers, connect
from outbox import clock
from outbox.envelope import RUN_AT, Event
from outbox.envelope.events import delayed_until
from outbox.settings.application import configured_schema

#: A clock that differs by less has not been set. The system reports its boot time in whole seconds.
_ERROR_SECONDS = 2.0
#: The times of jobs that have passed by only one of the test's clock and the server's, and the waiting retries of a
#: test that does not use ``advance``.
_CLOCK_DEPENDENT: LiteralString = """
    SELECT 'the ' || option || ' of job ' || type
    FROM (SELECT type, headers FROM {outbox}.outbox UNION ALL SELECT type, headers FROM {outbox}.outbox_delayed) job,
        (VALUES ('run_at', %(run_at)s, %(advanced)s), ('expires', %(expires)s, '0')) AS options (option, header, early),
        LATERAL (SELECT (headers ->> header)::timestamptz - early) AS times (due_at)
    WHERE (due_at <= %(now)s) <> (due_at <= now())
    UNION
    SELECT 'a retry of consumer ' || consumer FROM {consumer}.message_failures
    WHERE reason = 'failed' AND next_attempt_at > now() AND %(advanced)s = interval '0'
    ORDER BY 1
"""


def keeping_delays(server_url: str) -> AbstractContextManager[object]:
    """Return a context in which the writer converts the due times of events from the test's clock to the server's."""

    @cache
    def origin() -> float:
        """The server's Unix time at which `clock.monotonic` was 0, or slightly less."""
        with connect(server_url) as connection:
            [(seconds,)] = connection.execute("SELECT date_part('epoch', clock_timestamp())")
        return float(seconds) - clock.monotonic()

    def due_on_server(event: Event) -> datetime | None:
        due_at = delayed_until(event)
        if due_at is None:
            return None
        difference = origin() + clock.monotonic() - datetime.now(UTC).timestamp()
        if abs(difference) >= _ERROR_SECONDS:
            with suppress(OverflowError):  # such a time is as distant by either clock
                return due_at + timedelta(seconds=difference)
        return due_at

    return patch("outbox.writer.delayed_until", due_on_server)


def warn_about_test_clock(servers: Servers, advanced: timedelta) -> None:
    """Warn if the test has changed this process's time, and has jobs or retries that depend on the time."""
    system_seconds = psutil.boot_time() + clock.since_boot()
    now = datetime.now(UTC)
    if abs(now.timestamp() - system_seconds) < _ERROR_SECONDS:
        return
    query = sql.SQL(_CLOCK_DEPENDENT).format(
        outbox=sql.Identifier(configured_schema("OUTBOX_SCHEMA")),
        consumer=sql.Identifier(configured_schema("CONSUMER_SCHEMA")),
    )
    values = {"now": now, "advanced": advanced, "run_at": RUN_AT, "expires": EXPIRES}
    affected = []
    for url in servers.database_urls.values():
        with connect(url) as connection:
            affected += [text for (text,) in connection.execute(query, values)]
    if affected:
        warnings.warn(
            f"the test's time is {now:%Y-%m-%d %H:%M:%S} UTC, but the servers use the real time for "
            f"{', '.join(affected)}; use the real time in this test, and let time pass with advance",
            RuntimeWarning,
            stacklevel=3,
        )
