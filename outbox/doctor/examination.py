"""The PostgreSQL connection for the checks, and the collector of their findings."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import replace
from typing import Final, TypeVar

import psycopg

from outbox.diagnostics.findings import Finding, error
from outbox.errors import TransportError
from outbox.postgres import connections
from outbox.settings import Settings
from outbox.store import Connection, DatabaseFacts, database_facts, is_session_pooled
from outbox.text.formatting import one_line

T = TypeVar("T")

#: Timeout for each PostgreSQL check.
_CHECK_TIMEOUT_SECONDS: Final = 30.0
#: Timeout for obtaining a second session from a pooler.
_POOLER_SECONDS: Final = 2.0
#: A rejected server certificate. libpq and the Sentinel client report it only as text, which selects only the advice.
_UNTRUSTED: Final = re.compile("certificate verify failed|does not match host name|root certificate file")


class Examination:
    """Collects findings, including server failures.

    Attributes:
        connection: The PostgreSQL connection, if any. Each check on it times out after `_CHECK_TIMEOUT_SECONDS`.
    """

    def __init__(self) -> None:
        self.findings: list[Finding] = []
        self.connection: Connection | None = None

    def attempt(self, query: Callable[[], T]) -> T | None:
        """Return the result of `query`. On a server error, record a finding and return None."""
        connection = self.connection
        try:
            if connection is None or connection.closed:
                return query()
            with connections.response_timeout(connection, _CHECK_TIMEOUT_SECONDS):
                return query()
        except TransportError as failure:
            do = "Check that Redis is running, and the host, port, user and password in REDIS_URL."
            if _UNTRUSTED.search(str(failure)):
                do = (
                    "Use the certificate's host name in REDIS_URL, and name its CA with ssl_ca_certs=FILE. If the "
                    'provider publishes none, ssl_cert_reqs=none encrypts without verifying (see "TLS" in the manual).'
                )
            self._record_outage(error("redis-unavailable", f"a Redis request failed: {one_line(failure)}", do))
        except psycopg.Error as failure:
            do = "Check that PostgreSQL is running, and the host, port, user, password and database in DATABASE_URL."
            if _UNTRUSTED.search(str(failure)):
                do = (
                    "Use the certificate's host name in DATABASE_URL, and name its CA with sslrootcert=FILE "
                    '(see "TLS" in the manual).'
                )
            self._record_outage(error("database-unavailable", f"a PostgreSQL request failed: {one_line(failure)}", do))
        return None

    def facts(self, connection: Connection, settings: Settings) -> DatabaseFacts | None:
        """Query the PostgreSQL server's properties, and use this connection for later checks."""
        self.connection = connection
        facts = self.attempt(lambda: database_facts(connection))
        if facts is None or not facts.pooled or not facts.transactions:
            return facts
        try:
            with closing(connect(settings, "doctor")) as other, connections.response_timeout(other, _POOLER_SECONDS):
                return replace(facts, keeps_session=is_session_pooled(connection, other))
        except psycopg.Error:  # the pooler has no second session available
            return facts

    def _record_outage(self, finding: Finding) -> None:
        """Record an outage, at most once per server."""
        if all(before.code != finding.code for before in self.findings):
            self.findings.append(finding)

    def add(self, findings: Iterable[Finding]) -> bool:
        """Add findings. Return True if none is an error, so that dependent checks can run."""
        before = len(self.findings)
        self.attempt(lambda: self.findings.extend(findings))
        return all(finding.level != "error" for finding in self.findings[before:])


def connect(settings: Settings, application: str) -> Connection:
    """Open a PostgreSQL connection for the checks."""
    return connections.connect(settings.database_url.get_secret_value(), application, autocommit=True)
