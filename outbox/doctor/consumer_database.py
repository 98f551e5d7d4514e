"""The checks that the dashboard runs on a database that has only consumer tables."""

from __future__ import annotations

from contextlib import closing

from outbox.diagnostics.connections import open_transport
from outbox.diagnostics.findings import Finding
from outbox.doctor.clock_checks import clocks
from outbox.doctor.examination import Examination, connect
from outbox.doctor.findings import Limits
from outbox.doctor.postgres_checks import database, tables, transactions
from outbox.doctor.redis_checks import check_redis_servers, query_servers
from outbox.postgres.schema import has_only_consumers
from outbox.settings import RelaySettings


def examine_consumer_database(settings: RelaySettings, consumer_schema: str) -> list[Finding] | None:
    """Check both servers and the revision of the consumer tables.

    Return None unless the database is known to have only consumer tables. The other checks of `consumer doctor` need
    the consumer's code, settings and privileges.
    """
    examination, limits = Examination(), Limits()
    connection = examination.attempt(lambda: connect(settings, "outbox doctor"))
    if connection is None:
        return None
    with closing(connection):
        examination.connection = connection
        if not examination.attempt(lambda: has_only_consumers(connection, settings.schema_name, consumer_schema)):
            return None
        facts = examination.facts(connection, settings)
        if facts is not None:
            examination.add(database(facts))
        if facts is not None and facts.transactions:
            examination.add(transactions(connection, limits))
            examination.add(tables(connection, "consumer", consumer_schema, {"consumer_schema_version": "SELECT"}))
    with open_transport(settings) as router:
        servers = query_servers(examination, router)
    examination.add(check_redis_servers(servers, limits, settings.max_memory_share))
    examination.add(clocks(facts, servers, limits))
    return examination.findings
