"""Checks of PostgreSQL settings, transactions, privileges and partitions."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence

from psycopg import sql

from outbox.diagnostics.findings import Finding, error, ok, warning
from outbox.doctor.findings import Limits
from outbox.errors import SchemaError, SettingsError
from outbox.postgres import access, connections, poolers, publications
from outbox.postgres import schema as schemas
from outbox.postgres.partitioned_table import Partition
from outbox.postgres.roles import Role, missing_privileges, row_security, table_names
from outbox.store import (
    Connection,
    DatabaseFacts,
    OpenTransaction,
    may_partition,
    open_transactions,
    prepared_transactions,
    read_only_transaction,
    unused_slots,
)
from outbox.text.counts import format_count
from outbox.text.formatting import format_duration

#: Row-level security on any other table stops a relay or worker.
_NOT_FOR_DELIVERY = frozenset({"outbox_default", "processed_messages_default", "outbox_recordings", "outbox_snapshots"})
_EXEMPT_ROLE = (
    "Run ALTER TABLE … DISABLE ROW LEVEL SECURITY on each, or give this role BYPASSRLS "
    '(see "Roles and ACLs > Row-level security" in the manual).'
)


def database(facts: DatabaseFacts) -> Iterator[Finding]:
    """Check the PostgreSQL version and configuration."""
    major = facts.version // 10_000
    lowest, highest = connections.SUPPORTED_VERSIONS
    if major < lowest:
        yield error(
            "database-version",
            f"PostgreSQL version {major}",
            f"Upgrade PostgreSQL: versions {lowest} to {highest} are supported.",
        )
    elif major > highest:
        yield warning(
            "database-version",
            f"PostgreSQL version {major} is newer than the tested versions",
            f"Check for a newer release of outbox-consumer. This one was tested with PostgreSQL {lowest} to {highest}.",
        )
    else:
        yield ok("database-version", f"PostgreSQL version {major}")
    if facts.in_recovery or facts.read_only:
        why = "a standby" if facts.in_recovery else "read-only (default_transaction_read_only)"
        yield error("database-writable", f"this database is {why}", "Point DATABASE_URL at the primary.")
    else:
        yield ok("database-writable", "the database is writable")
    yield _fsync(facts)
    if facts.synchronous_commit == "off":
        yield warning(
            "database-synchronous-commit",
            "synchronous_commit is off: a crash can lose recent commits, even if their events were published",
            "Set synchronous_commit = on (the default) for this role and for the producers.",
        )
    else:
        yield ok("database-synchronous-commit", f"synchronous_commit is {facts.synchronous_commit}")
    if facts.transactions:
        mode = {True: "session", False: "transaction", None: "session or transaction"}[facts.keeps_session]
        how = f"through a pooler in {mode} mode, which is supported" if facts.pooled else "directly"
        yield ok("database-pooler", f"connected to PostgreSQL {how}")
    else:
        do = poolers.CHANGE_POOLING
        yield error("database-pooler", poolers.STATEMENT_POOLING, f"{do[:1].upper()}{do[1:]}.")


def _fsync(facts: DatabaseFacts) -> Finding:
    if facts.fsync:
        return ok("database-fsync", "fsync is on")
    if not facts.is_neon:
        return error(
            "database-fsync",
            "fsync is off: a machine crash can lose or corrupt data",
            "Set fsync = on unless the data is disposable.",
        )
    if facts.synchronous_commit == "local":
        return warning(
            "database-fsync",
            "synchronous_commit is local, so commits do not wait for Neon's storage: a crash can lose recent ones",
            "Set synchronous_commit = on (the default) for this role and for the producers.",
        )
    return ok("database-fsync", "Neon's storage makes commits durable without fsync")


def transactions(connection: Connection, limits: Limits, outbox_schema: str | None = None) -> Iterator[Finding]:
    """Check the oldest snapshot and anything else that can block VACUUM or partition maintenance."""
    with read_only_transaction(connection):
        found = open_transactions(connection, outbox_schema)
        prepared = prepared_transactions(connection)
        slots = unused_slots(connection)
    yield _oldest_snapshot([transaction for transaction in found if transaction.horizon_age is not None], limits)
    idle = [t for t in found if t.idle_seconds is not None and t.idle_seconds >= limits.idle_seconds]
    for transaction in idle:
        yield warning(
            "idle-in-transaction",
            f"{_describe_session(transaction)} has been idle in a transaction for "
            f"{format_duration(transaction.idle_seconds or 0)}: its locks can block partition maintenance",
            f"Commit the transaction, or run SELECT pg_terminate_backend({transaction.pid}). Set "
            "idle_in_transaction_session_timeout to prevent this.",
        )
    if not idle:
        yield ok(
            "idle-in-transaction",
            "no session that this role can see has been idle in a transaction for "
            f"{format_duration(limits.idle_seconds)} or longer",
        )
    for gid, owner, seconds in prepared:
        yield warning(
            "prepared-transaction",
            f"transaction {gid!r} of {owner} was prepared {format_duration(seconds)} ago and holds its locks and "
            "snapshot",
            "Resolve it in its transaction manager, or with COMMIT PREPARED or ROLLBACK PREPARED.",
        )
    if not prepared:
        yield ok("prepared-transaction", "no prepared transactions")
    for slot in slots:
        yield warning(
            "unused-slot",
            f"replication slot {slot!r} is inactive: it retains WAL and can block VACUUM",
            "Restart the slot's client, or run SELECT pg_drop_replication_slot(…).",
        )
    if not slots:
        yield ok("unused-slot", "no inactive replication slots")


def _oldest_snapshot(holders: Sequence[OpenTransaction], limits: Limits) -> Finding:
    if not holders:
        return ok("oldest-snapshot", "no session holds a snapshot")
    oldest = holders[0]
    if oldest.seconds < limits.transaction_seconds:  # a hidden session may be older than is known
        oldest = max(holders, key=lambda holder: holder.horizon_age or 0)
    age = format_duration(oldest.seconds)
    what = f"the oldest snapshot is at least {age} old, held by {_describe_session(oldest)}"
    if oldest.seconds < limits.transaction_seconds:
        return ok("oldest-snapshot", what)
    return warning(
        "oldest-snapshot",
        f"{what}; publishing continues, but VACUUM cannot remove newer dead rows from any table",
        f"Commit the transaction, or run SELECT pg_terminate_backend({oldest.pid}).",
    )


def _describe_session(transaction: OpenTransaction) -> str:
    state = "" if transaction.idle_seconds is None else ", idle"
    return f"pid {transaction.pid} ({transaction.application or 'no application_name'}, {transaction.role}{state})"


def tables(
    connection: Connection, branch: schemas.Branch, schema: str, wanted: Mapping[str, str], others: Iterable[str] = ()
) -> Iterator[Finding]:
    """Check the schema revision, the `wanted` table privileges and row-level security.

    Args:
        others: Further tables that the process uses, on which it can do without privileges.
    """
    with read_only_transaction(connection):
        missing = missing_privileges(connection, schema, wanted)
        secured = row_security(connection, schema, [*wanted, *others])
    if missing:
        yield error(
            "database-rights",
            f"this role lacks {', '.join(missing)}",
            f"Grant these privileges in schema {schema}. `{branch} roles` prints the statements.",
        )
        return
    what = f"row-level security applies to this role on {', '.join(secured)}"
    if not _NOT_FOR_DELIVERY.issuperset(secured):
        yield error("database-rights", f"{what}: a relay or worker with this role delivers nothing", _EXEMPT_ROLE)
        return
    if secured:
        yield warning(
            "database-rights", f"{what}: this role cannot apply retention or serve snapshots there", _EXEMPT_ROLE
        )
    try:
        with read_only_transaction(connection):
            revision = schemas.check_revision(connection, branch, schema)
    except (SchemaError, SettingsError) as failure:
        what, _, do = str(failure).partition("; ")
        yield error("schema-revision", what, f"{do[:1].upper()}{do[1:]}.")
        yield from _check_choices(connection, branch, schema)
        return
    if not secured:
        yield ok("database-rights", f"this role has the required privileges on the {branch} tables")
    yield ok("schema-revision", f"the {branch} tables in schema {schema} are at revision {revision}")


def _check_choices(connection: Connection, branch: schemas.Branch, schema: str) -> Iterator[Finding]:
    """Check for roles that would make the next migration fail."""
    with read_only_transaction(connection):
        refusal = access.closing_refusal(connection, branch, schema)
    if refusal:
        what, _, do = refusal.rpartition("; ")
        yield error("default-privileges", f"the migration needs a choice: {what}", f"{do[:1].upper()}{do[1:]}.")


def check_purge_privileges(connection: Connection, schema: str, wanted: Mapping[str, str]) -> Finding:
    """Check the `wanted` privileges, which are needed only to purge old data."""
    with read_only_transaction(connection):
        missing = missing_privileges(connection, schema, wanted)
    if not missing:
        return ok("upkeep-rights", "this role can purge expired rows")
    return warning(
        "upkeep-rights",
        f"this role lacks {', '.join(missing)}: expired rows cannot be purged",
        f"Grant these privileges in schema {schema}.",
    )


def check_partition_privileges(connection: Connection, schema: str, table: str) -> Finding:
    """Check that this role can create and drop partitions."""
    with read_only_transaction(connection):
        allowed = may_partition(connection, schema, table)
    if allowed:
        return ok("partition-rights", f"this role can create and drop partitions of {table}")
    return warning(
        "partition-rights",
        f"this role cannot create or drop partitions of {table}: rows accumulate in {table}_default",
        f"Make this role the owner of {table} and its partitions, or a member of the owning role. Grant it CREATE on "
        f"schema {schema} and EXECUTE on the table's trigger function, if any.",
    )


def partitions(present: Sequence[Partition], schema: str, table: str) -> Iterator[Finding]:
    """Check for partitions that were attached, detached or altered manually."""
    shown = f"{schema}.{table}"
    if not any(found.default for found in present):
        yield error(
            "default-partition-missing",
            f"{table} has no default partition: inserting a row outside the existing partitions fails its transaction",
            f"Reattach it (ALTER TABLE {shown} ATTACH PARTITION {shown}_default DEFAULT) or create it (CREATE TABLE "
            f"{shown}_default PARTITION OF {shown} DEFAULT).",
        )
    else:
        yield ok("default-partition-missing", f"{table} has a default partition")
    if names := [f"{found.schema}.{found.name}" for found in present if not (found.ours or found.default)]:
        yield warning(
            "foreign-partitions",
            f"{table} has {format_count(len(names), 'unmanaged partition')}: {', '.join(names[:5])}",
            "Partitions with a different name, schema, kind or owner are used, but never dropped by retention. "
            "Detach or drop them when their rows are no longer needed.",
        )
    else:
        yield ok("foreign-partitions", f"all partitions of {table} are managed automatically")


def check_grants(
    connection: Connection, branch: schemas.Branch, schema: str, roles: Mapping[str, Role]
) -> Iterator[Finding]:
    """Check for other roles that got access to the objects of `branch` through default privileges."""
    with read_only_transaction(connection):
        found = access.implicit_grantees(connection, branch, schema, table_names(roles))
    command = f"{branch} migrate" + ("" if schema == "public" else f" --schema {shlex.quote(schema)}")
    for grantee in found:
        name = shlex.quote(grantee.role)
        if grantee.is_blanket and not grantee.has_login:
            yield error(
                "default-privileges",
                f"the {branch} tables in schema {schema} are open to role {grantee.role}, as after restoring a dump",
                f"Run `{command}` to close them. With the Django app, also run `manage.py migrate`.",
            )
            continue
        if grantee.has_login:
            fix = f"Grant it the generated roles that it needs, then run: {command} --revoke {name}."
        else:
            fix = f"Revoke it: {command} --revoke {name}."
        yield warning(
            "default-privileges",
            f"role {grantee.role} has access to {format_count(grantee.objects, f'{branch} object')} in schema {schema} "
            "through default privileges or GRANT ALL, which can expose payloads or let it change what is applied",
            f"{fix} If the access is intended, run: {command} --keep {name}.",
        )
    if not found:
        yield ok("default-privileges", f"default privileges give no other role access to the {branch} tables")


def check_publications(connection: Connection, schema: str, table: str) -> Iterator[Finding]:
    """Check for publications whose subscribers would stop at the next partition of `table`."""
    with read_only_transaction(connection):
        names = [
            sql.Identifier(name).as_string(None)
            for name in publications.publishing_partitions(connection, schema, table)
        ]
    if not names:
        yield ok("publication", f"no publication replicates the partitions of {table} under their own names")
        return
    statements = " ".join(f"ALTER PUBLICATION {name} SET (publish_via_partition_root = true);" for name in names)
    yield warning(
        "publication",
        f"{schema}.{table} is in publication {', '.join(names)} without publish_via_partition_root: each new partition "
        "is missing on the subscribers, which stops their replication of all tables",
        f"Run {statements} Then refresh each subscription WITH (copy_data = false). Or publish only your own tables.",
    )
