"""Checks of PostgreSQL settings, transactions, privileges and partitions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from outbox.doctor.findings import Finding, Limits, error, ok, warning
from outbox.errors import SchemaError, SettingsError
from outbox.postgres import schema as schemas
from outbox.postgres.partitions import Partition
from outbox.store import (
    Connection,
    DatabaseFacts,
    OpenTransaction,
    lacking,
    may_partition,
    open_transactions,
    prepared_transactions,
    reading,
    unused_slots,
)
from outbox.text.formatting import format_duration


def database(facts: DatabaseFacts) -> Iterator[Finding]:
    """Check the PostgreSQL version and configuration."""
    major = facts.version // 10_000
    lowest, highest = schemas.TRIED
    if major < lowest:
        yield error("database-version", f"PostgreSQL is {major}", f"Upgrade it: {lowest} to {highest} are supported.")
    elif major > highest:
        yield warning(
            "database-version",
            f"PostgreSQL is {major}, newer than this program",
            f"Look for a newer version of this program: it was tested with {lowest} to {highest}.",
        )
    else:
        yield ok("database-version", f"PostgreSQL is {major}")
    if facts.in_recovery or facts.read_only:
        why = "a standby" if facts.in_recovery else "read-only (default_transaction_read_only)"
        yield error("database-writable", f"this database is {why}", "Let DATABASE_URL lead to the primary.")
    else:
        yield ok("database-writable", "the database can be written to")
    if facts.fsync:
        yield ok("database-fsync", "fsync is on")
    else:
        yield error(
            "database-fsync",
            "fsync is off: a crash of the machine can lose or garble everything",
            "Set fsync = on, except where the data is worth nothing.",
        )
    if facts.synchronous_commit == "off":
        yield warning(
            "database-synchronous-commit",
            "synchronous_commit is off: a crash can lose commits of the last moments, even those already published",
            "Set it on (the default) for this role and for the producers.",
        )
    else:
        yield ok("database-synchronous-commit", f"synchronous_commit is {facts.synchronous_commit}")
    if facts.transactions:
        mode = {True: "session", False: "transaction", None: "session or transaction"}[facts.keeps_session]
        how = f"through a pooler in {mode} mode, which is fine" if facts.pooled else "directly"
        yield ok("database-pooler", f"the server is reached {how}")
    else:
        do = schemas.CHANGE_POOLING
        yield error("database-pooler", schemas.STATEMENT_POOLING, f"{do[:1].upper()}{do[1:]}.")


def transactions(connection: Connection, facts: DatabaseFacts, limits: Limits) -> Iterator[Finding]:
    """Check the oldest snapshot and anything else that can block VACUUM or partition maintenance."""
    with reading(connection):
        found = open_transactions(connection)
        prepared = prepared_transactions(connection)
        slots = unused_slots(connection)
    if not facts.sees_sessions:
        yield warning(
            "sessions-hidden",
            "this role does not see what other roles' sessions do, so those are not looked at",
            "GRANT pg_read_all_stats to this role.",
        )
    else:
        yield ok("sessions-hidden", "this role sees what other roles' sessions do")
    yield _oldest_snapshot([transaction for transaction in found if transaction.holds], limits)
    idle = [t for t in found if t.idle_seconds is not None and t.idle_seconds >= limits.idle_seconds]
    for transaction in idle:
        yield warning(
            "idle-in-transaction",
            f"{_describe_session(transaction)} has been idle in a transaction for {format_duration(transaction.idle_seconds or 0)}: its locks "
            "may keep partitions from being made and dropped",
            f"Make it commit; or end it: SELECT pg_terminate_backend({transaction.pid}); set "
            "idle_in_transaction_session_timeout against the next one.",
        )
    if not idle:
        yield ok(
            "idle-in-transaction", f"no session is idle in a transaction for {format_duration(limits.idle_seconds)}"
        )
    for gid, owner, seconds in prepared:
        yield warning(
            "prepared-transaction",
            f"transaction {gid!r} of {owner} was prepared {format_duration(seconds)} ago and holds its locks and snapshot",
            "Ask its transaction manager; or COMMIT PREPARED or ROLLBACK PREPARED it.",
        )
    if not prepared:
        yield ok("prepared-transaction", "no prepared transactions")
    for slot in slots:
        yield warning(
            "unused-slot",
            f"nobody reads replication slot {slot!r}, which keeps WAL and perhaps dead rows",
            "Start its reader again, or SELECT pg_drop_replication_slot(…).",
        )
    if not slots:
        yield ok("unused-slot", "no replication slot is without a reader")


def _oldest_snapshot(holders: Sequence[OpenTransaction], limits: Limits) -> Finding:
    if not holders:
        return ok("oldest-snapshot", "nobody holds a snapshot")
    oldest = holders[0]
    what = f"the oldest snapshot is {format_duration(oldest.seconds)} old, held by {_describe_session(oldest)}"
    if oldest.seconds < limits.transaction_seconds:
        return ok("oldest-snapshot", what)
    return warning(
        "oldest-snapshot",
        f"{what}; the relay goes on, but VACUUM removes nothing that died since, anywhere in the database",
        f"Make it commit, or end it: SELECT pg_terminate_backend({oldest.pid}).",
    )


def _describe_session(transaction: OpenTransaction) -> str:
    state = "active" if transaction.idle_seconds is None else "idle"
    return f"pid {transaction.pid} ({transaction.application or 'no application_name'}, {transaction.role}, {state})"


def tables(connection: Connection, branch: schemas.Branch, schema: str, wanted: Mapping[str, str]) -> Iterator[Finding]:
    """Check the schema revision and the `wanted` table privileges."""
    with reading(connection):
        missing = lacking(connection, schema, wanted)
    if missing:
        yield error(
            "database-rights",
            f"this role lacks {', '.join(missing)}",
            f"GRANT it, in schema {schema}: `{branch} roles` prints how.",
        )
        return
    try:
        with reading(connection):
            revision = schemas.check_revision(connection, branch, schema)
    except (SchemaError, SettingsError) as failure:
        what, _, do = str(failure).partition("; ")
        yield error("schema-revision", what, f"{do[:1].upper()}{do[1:]}.")
        return
    yield ok("database-rights", f"this role has its rights on the tables of {branch}")
    yield ok("schema-revision", f"the tables of {branch} in schema {schema} are at revision {revision}")


def upkeep_rights(connection: Connection, schema: str, wanted: Mapping[str, str]) -> Finding:
    """Check the `wanted` privileges, which are needed only to purge old data."""
    with reading(connection):
        missing = lacking(connection, schema, wanted)
    if not missing:
        return ok("upkeep-rights", "this role may remove what is old")
    return warning(
        "upkeep-rights",
        f"this role lacks {', '.join(missing)}: it works, but what is old cannot be removed",
        f"GRANT it, in schema {schema}.",
    )


def partition_rights(connection: Connection, schema: str, table: str) -> Finding:
    """Check that this role can create and drop partitions."""
    with reading(connection):
        allowed = may_partition(connection, schema, table)
    if allowed:
        return ok("partition-rights", f"this role can make and drop partitions of {table}")
    return warning(
        "partition-rights",
        f"this role can neither make nor drop partitions of {table}: rows pile up in {table}_default",
        f"Make it (a member of) the owner of {table} and its partitions, GRANT CREATE on schema {schema}, and EXECUTE on the function of "
        f"the table's trigger, if it has one.",
    )


def partitions(present: Sequence[Partition], schema: str, table: str) -> Iterator[Finding]:
    """Check for partitions that were attached, detached or altered manually."""
    shown = f"{schema}.{table}"
    if not any(found.default for found in present):
        yield error(
            "default-partition-missing",
            f"{table} has no default partition: a row that no other one takes is refused, and its transaction fails",
            f"Attach what was detached (ALTER TABLE {shown} ATTACH PARTITION {shown}_default DEFAULT), or make one (CREATE "
            f"TABLE {shown}_default PARTITION OF {shown} DEFAULT).",
        )
    else:
        yield ok("default-partition-missing", f"{table} has its default partition")
    if names := [f"{found.schema}.{found.name}" for found in present if not (found.ours or found.default)]:
        yield warning(
            "foreign-partitions",
            f"{len(names)} partitions of {table} are not as they were made: {', '.join(names[:5])}",
            "They have a name, schema, kind or owner of their own. They are used like the others, but never dropped for their age: detach or drop them when nobody needs their rows.",
        )
    else:
        yield ok("foreign-partitions", f"all partitions of {table} are as they were made")
