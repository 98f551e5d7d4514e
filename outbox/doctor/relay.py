"""The sequence of checks for a relay."""

from __future__ import annotations

from contextlib import closing

from outbox.diagnostics.connections import open_transport
from outbox.diagnostics.findings import Finding
from outbox.doctor.clock_checks import clocks
from outbox.doctor.examination import Examination, connect
from outbox.doctor.findings import Limits
from outbox.doctor.function_checks import check_functions
from outbox.doctor.outbox_checks import (
    DatabaseState,
    check_groups,
    check_name,
    check_outbox,
    check_publishing,
    check_retention,
)
from outbox.doctor.postgres_checks import check_grants, check_publications, database, tables, transactions
from outbox.doctor.redis_checks import check_acl, check_redis_servers, check_scripts, check_wait_settings, query_servers
from outbox.doctor.role_checks import check_roles
from outbox.doctor.search_path import check_search_path
from outbox.doctor.table_checks import check_recorded_tables
from outbox.postgres.roles import PUBLISHING, ROLES
from outbox.postgres.search_path import has_schema
from outbox.settings import RelaySettings
from outbox.store import Connection, Store
from outbox.transport import Router, topic_of


def examine(settings: RelaySettings, limits: Limits | None = None, consumer_schema: str = "public") -> list[Finding]:
    """Check the relay's requirements. Read-only; an unavailable server is reported as a finding.

    Args:
        consumer_schema: Schema of the consumer tables, if they share this database.
    """
    examination, limits = Examination(), limits or Limits()
    known = DatabaseState()
    with open_transport(settings) as router:
        connection = examination.attempt(lambda: connect(settings, "outbox doctor"))
        if connection is not None:
            with closing(connection):
                _check_database(examination, connection, router, settings, limits, known, consumer_schema)
                if known.outbox.exists:
                    examination.add(check_name(connection, Store(settings.schema_name), router, settings))
        servers = query_servers(examination, router)
        if servers:
            examination.add(check_redis_servers(servers, limits, settings.max_memory_share))
            examination.add(check_wait_settings(servers, settings))
            examination.add(check_acl(router, known.streams, "relay"))
            examination.add(check_scripts(router, known.streams, settings))
            examination.add(check_groups(router, known.progress, limits))
            if known.outbox.exists:
                examination.add(check_publishing(router, known, settings))
    examination.add(clocks(known.facts, servers, limits))
    return examination.findings


def _check_database(
    examination: Examination,
    connection: Connection,
    router: Router,
    settings: RelaySettings,
    limits: Limits,
    known: DatabaseState,
    consumer_schema: str,
) -> None:
    store = Store(settings.schema_name)
    known.facts = examination.facts(connection, settings)
    if known.facts is None:
        return
    examination.add(database(known.facts))
    if not known.facts.transactions:
        return
    if not examination.add(check_functions(connection, "outbox", known.facts.in_recovery)):
        return
    examination.add(transactions(connection, limits, settings.schema_name))
    examination.add(check_search_path(connection, "outbox", is_schema_set=has_schema(settings)))
    examination.add(check_roles(connection, "outbox", ROLES))
    if not examination.add(tables(connection, "outbox", settings.schema_name, PUBLISHING, ROLES["relay"].privileges)):
        return
    examination.add(check_grants(connection, "outbox", settings.schema_name, ROLES))
    examination.add(check_publications(connection, settings.schema_name, "outbox"))
    examination.add(check_outbox(connection, store, settings, known))
    examination.add(check_recorded_tables(connection, store, router, known.outbox))
    topics = {topic_of(stream) for stream in known.streams}
    examination.add(check_retention(connection, settings, topics, consumer_schema))
