"""Diagnostic checks of the servers and their configuration, with remedies.

`examine` is read-only and reports an unavailable server as a finding instead of raising. Finding codes are stable and
documented in docs/reference/doctor.md. The server checks are shared with the consumer.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Literal, TypeVar

import psycopg

from outbox.errors import OtherOutbox, SchemaError, SettingsError, StreamUnusable, TransportError
from outbox.postgres import schema as schemas
from outbox.postgres.partitions import MOVED_ROWS, Partition
from outbox.postgres.roles import PUBLISHING, UPKEEP
from outbox.relay.streams import own_markers, stale
from outbox.settings import RelaySettings, Settings
from outbox.store import (
    Connection,
    DatabaseFacts,
    GroupProgress,
    OpenTransaction,
    Store,
    StreamHead,
    database_facts,
    keeps_session,
    lacking,
    may_partition,
    moves,
    open_transactions,
    prepared_transactions,
    reading,
    unused_slots,
)
from outbox.text.formatting import format_duration, one_line
from outbox.transport.base import Marker, ServerFacts, StreamInfo, StreamState, is_queue, streams_of, topic_of
from outbox.transport.redis.relayed import is_too_old
from outbox.transport.router import Router

T = TypeVar("T")
Level = Literal["ok", "warning", "error"]

_WAITAOF_AT_LEAST = (7, 2)
#: Age at which an open transaction causes a warning.
TRANSACTION_SECONDS: Final = 3600.0
#: Timeout for each PostgreSQL check.
_ANSWER_SECONDS: Final = 30.0
#: Timeout for obtaining a second session from a pooler.
_POOLER_SECONDS: Final = 2.0
#: Maximum number of unsealed events scanned for their topics.
_UNSEALED: Final = 10_000
#: Probed when no stream is known yet.
_SOME_STREAM = "doctor"
#: Number of streams, and of queues, on which every command is probed.
_TRIED: Final = 10


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Attributes:
        code: Stable identifier of the check.
        level: ``ok``; ``warning`` if the system works but with loss, slowness or risk; ``error`` if it does not work or
            the transport can lose events repeatedly.
        what: Description of the result.
        do: The remedy, or empty if none is needed.
    """

    code: str
    level: Level
    what: str
    do: str = ""


@dataclass(frozen=True, slots=True)
class Limits:
    """Warning thresholds.

    Attributes:
        transaction_seconds: Age of any open transaction in the database. Default 1 hour.
        idle_seconds: Time spent idle in a transaction. Default 1 minute.
        clock_seconds: Clock skew between PostgreSQL, Redis and this machine. Default 5.
        silent_seconds: Time without an acknowledgement from a group that has a backlog. Default 1 day.
        memory_share: Redis memory usage as a fraction of the relay's pause threshold. Default 0.75.
    """

    transaction_seconds: float = TRANSACTION_SECONDS
    idle_seconds: float = 60
    clock_seconds: float = 5
    silent_seconds: float = 86_400
    memory_share: float = 0.75


def ok(code: str, what: str) -> Finding:
    """Create a finding that needs no action."""
    return Finding(code, "ok", what)


def warning(code: str, what: str, do: str) -> Finding:
    """Create a non-urgent finding."""
    return Finding(code, "warning", what, do)


def error(code: str, what: str, do: str) -> Finding:
    """Create a finding that needs immediate action."""
    return Finding(code, "error", what, do)


def parted(message: str, do: str = "") -> tuple[str, str]:
    """Split an error message after its first sentence into problem and remedy. The remedy defaults to `do`."""
    what, _, rest = message.partition(". ")
    return what, rest or do


#: Outages, after which the checks must be repeated.
_AWAY: Final = frozenset({"database-unavailable", "redis-unavailable"})
#: Transient errors. The relay and consumers log them and wait for recovery.
_PASSING: Final = frozenset({"redis-memory", "redis-aof", "redis-snapshot", "stream-unusable", "stale-relay"})
#: Warnings that can mean lost events, stalled streams or undetected errors.
_GRAVE: Final = frozenset({"database-synchronous-commit", "redis-cluster", "redis-info"})


def dangerous(finding: Finding) -> bool:
    """Return whether the finding is a persistent risk of loss or stalling. Startup checks report these."""
    if finding.level == "error":
        return finding.code not in _AWAY | _PASSING
    return finding.level == "warning" and finding.code in _GRAVE


def away(finding: Finding) -> bool:
    """Return whether the finding reports an unavailable server, whose checks are therefore incomplete."""
    return finding.code in _AWAY


class Examination:
    """Collects findings, including server failures.

    Attributes:
        connection: The PostgreSQL connection, if any. Each check on it times out after `_ANSWER_SECONDS`.
    """

    def __init__(self) -> None:
        self.findings: list[Finding] = []
        self.connection: Connection | None = None

    def ask(self, question: Callable[[], T]) -> T | None:
        """Return the result of `question`. On a server error, record a finding and return None."""
        connection = self.connection
        try:
            if connection is None or connection.closed:
                return question()
            with schemas.answering(connection, _ANSWER_SECONDS):
                return question()
        except TransportError as failure:
            self._away(
                error("redis-unavailable", f"Redis does not do what is asked: {one_line(failure)}",
                      "See that the server runs and that REDIS_URL (host, port, user, password) is right.")
            )  # fmt: skip
        except psycopg.Error as failure:
            self._away(
                error("database-unavailable", f"PostgreSQL does not do what is asked: {one_line(failure)}",
                      "See that the server runs and that DATABASE_URL (host, port, user, password, name) is right.")
            )  # fmt: skip
        return None

    def facts(self, connection: Connection, settings: Settings) -> DatabaseFacts | None:
        """Query the PostgreSQL server's properties, and use this connection for later checks."""
        self.connection = connection
        facts = self.ask(lambda: database_facts(connection))
        if facts is None or not facts.pooled or not facts.transactions:
            return facts
        try:
            with closing(connect(settings, "doctor")) as other, schemas.answering(other, _POOLER_SECONDS):
                return replace(facts, keeps_session=keeps_session(connection, other))
        except psycopg.Error:  # the pooler has no second session available
            return facts

    def _away(self, finding: Finding) -> None:
        """Record an outage, at most once per server."""
        if all(before.code != finding.code for before in self.findings):
            self.findings.append(finding)

    def add(self, findings: Iterable[Finding]) -> bool:
        """Add findings. Return True if none is an error, so that dependent checks can run."""
        before = len(self.findings)
        self.ask(lambda: self.findings.extend(findings))
        return all(finding.level != "error" for finding in self.findings[before:])


def examine(settings: RelaySettings, limits: Limits | None = None, consumer_schema: str = "public") -> list[Finding]:
    """Check the relay's requirements. Read-only; an unavailable server is reported as a finding.

    Args:
        consumer_schema: Schema of the consumer tables, if they share this database.
    """
    seen, limits = Examination(), limits or Limits()
    known = _Known()
    connection = seen.ask(lambda: connect(settings, "outbox doctor"))
    if connection is not None:
        with closing(connection):
            _look_into_database(seen, connection, settings, limits, known, consumer_schema)
    with closing(transport(settings)) as there:
        servers = facts_of(seen, there)
        if servers:
            seen.add(every_redis(servers, limits, settings.max_memory_share))
            seen.add(_safety(servers, settings))
            seen.add(redis_rights(there, known.streams, "relay"))
            seen.add(_groups(there, known.progress, limits))
            if known.published is not None:
                seen.add(_publishing(there, known.published, known.progress, settings))
    seen.add(clocks(known.facts, servers, limits))
    return seen.findings


@dataclass(slots=True)
class _Known:
    """PostgreSQL state needed by the Redis checks."""

    facts: DatabaseFacts | None = None
    streams: Sequence[str] = ()
    progress: Sequence[GroupProgress] = ()
    published: _Published | None = None


@dataclass(frozen=True, slots=True)
class _Published:
    """The publishing state according to PostgreSQL.

    Attributes:
        outbox: See `Store.identity`.
        unsealed: Topics with unsealed events.
        relays: See `Store.relays`.
        moved: See `outbox.store.moves.Location.moved`.
    """

    outbox: str
    epoch: int
    heads: Sequence[StreamHead]
    unsealed: Collection[str]
    relays: int | None
    moved: bool


def _look_into_database(
    seen: Examination,
    connection: Connection,
    settings: RelaySettings,
    limits: Limits,
    known: _Known,
    consumer_schema: str,
) -> None:
    store = Store(settings.schema_name)
    known.facts = seen.facts(connection, settings)
    if known.facts is None:
        return
    seen.add(database(known.facts))
    if not known.facts.transactions:
        return
    seen.add(transactions(connection, known.facts, limits))
    if not seen.add(tables(connection, "outbox", settings.schema_name, PUBLISHING)):
        return
    seen.add(_outbox(connection, store, settings, known))
    seen.add(_retention(connection, store, settings, {topic_of(stream) for stream in known.streams}, consumer_schema))


def connect(settings: Settings, application: str) -> Connection:
    """Open a PostgreSQL connection for the checks."""
    return schemas.connect(settings.database_url.get_secret_value(), application, autocommit=True)


def transport(settings: Settings) -> Router:
    """Create a transport for the checks."""
    return Router.from_url(
        settings.redis_url.get_secret_value(),
        prefix=settings.key_prefix,
        timeout_seconds=settings.redis_timeout_seconds,
    )


# --- PostgreSQL checks, shared with the consumer ---


def database(facts: DatabaseFacts) -> Iterator[Finding]:
    """Check the PostgreSQL version and configuration."""
    major = facts.version // 10_000
    lowest, highest = schemas.TRIED
    if major < lowest:
        yield error("database-version", f"PostgreSQL is {major}", f"Upgrade it: {lowest} to {highest} are supported.")
    elif major > highest:
        yield warning(
            "database-version", f"PostgreSQL is {major}, newer than this program",
            f"Look for a newer version of this program: it was tested with {lowest} to {highest}.",
        )  # fmt: skip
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
            "database-fsync", "fsync is off: a crash of the machine can lose or garble everything",
            "Set fsync = on, except where the data is worth nothing.",
        )  # fmt: skip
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
            "sessions-hidden", "this role does not see what other roles' sessions do, so those are not looked at",
            "GRANT pg_read_all_stats to this role.",
        )  # fmt: skip
    else:
        yield ok("sessions-hidden", "this role sees what other roles' sessions do")
    yield _oldest_snapshot([transaction for transaction in found if transaction.holds], limits)
    idle = [t for t in found if t.idle_seconds is not None and t.idle_seconds >= limits.idle_seconds]
    for transaction in idle:
        yield warning(
            "idle-in-transaction",
            f"{_who(transaction)} has been idle in a transaction for {format_duration(transaction.idle_seconds or 0)}: its locks "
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
            "unused-slot", f"nobody reads replication slot {slot!r}, which keeps WAL and perhaps dead rows",
            "Start its reader again, or SELECT pg_drop_replication_slot(…).",
        )  # fmt: skip
    if not slots:
        yield ok("unused-slot", "no replication slot is without a reader")


def _oldest_snapshot(holders: Sequence[OpenTransaction], limits: Limits) -> Finding:
    if not holders:
        return ok("oldest-snapshot", "nobody holds a snapshot")
    oldest = holders[0]
    what = f"the oldest snapshot is {format_duration(oldest.seconds)} old, held by {_who(oldest)}"
    if oldest.seconds < limits.transaction_seconds:
        return ok("oldest-snapshot", what)
    return warning(
        "oldest-snapshot", f"{what}; the relay goes on, but VACUUM removes nothing that died since, anywhere in the database",
        f"Make it commit, or end it: SELECT pg_terminate_backend({oldest.pid}).",
    )  # fmt: skip


def _who(transaction: OpenTransaction) -> str:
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
        "upkeep-rights", f"this role lacks {', '.join(missing)}: it works, but what is old cannot be removed",
        f"GRANT it, in schema {schema}.",
    )  # fmt: skip


def partition_rights(connection: Connection, schema: str, table: str) -> Finding:
    """Check that this role can create and drop partitions."""
    with reading(connection):
        allowed = may_partition(connection, schema, table)
    if allowed:
        return ok("partition-rights", f"this role can make and drop partitions of {table}")
    return warning(
        "partition-rights", f"this role can neither make nor drop partitions of {table}: rows pile up in {table}_default",
        f"Make it (a member of) the owner of {table} and its partitions, GRANT CREATE on schema {schema}, and EXECUTE on the function of "
        f"the table's trigger, if it has one.",
    )  # fmt: skip


def partitions(present: Sequence[Partition], schema: str, table: str) -> Iterator[Finding]:
    """Check for partitions that were attached, detached or altered manually."""
    shown = f"{schema}.{table}"
    if not any(found.default for found in present):
        yield error(
            "default-partition-missing", f"{table} has no default partition: a row that no other one takes is refused, and its "
            "transaction fails",
            f"Attach what was detached (ALTER TABLE {shown} ATTACH PARTITION {shown}_default DEFAULT), or make one (CREATE "
            f"TABLE {shown}_default PARTITION OF {shown} DEFAULT).",
        )  # fmt: skip
    else:
        yield ok("default-partition-missing", f"{table} has its default partition")
    if names := [f"{found.schema}.{found.name}" for found in present if not (found.ours or found.default)]:
        yield warning(
            "foreign-partitions", f"{len(names)} partitions of {table} are not as they were made: {', '.join(names[:5])}",
            "They have a name, schema, kind or owner of their own. They are used like the others, but never dropped for their age: detach or drop them when nobody needs their rows.",
        )  # fmt: skip
    else:
        yield ok("foreign-partitions", f"all partitions of {table} are as they were made")


# --- outbox checks ---


def _outbox(connection: Connection, store: Store, settings: RelaySettings, known: _Known) -> Iterator[Finding]:
    yield upkeep_rights(connection, settings.schema_name, UPKEEP)
    yield partition_rights(connection, settings.schema_name, "outbox")
    yield from _partitions(connection, store, settings)
    with reading(connection):
        heads, known.progress = store.heads(connection), store.progress(connection)
        known.published = _Published(
            store.identity(connection), store.epoch(connection), heads, store.unsealed(connection, _UNSEALED),
            store.relays(connection), moves.locate(connection, store.schema).moved,
        )  # fmt: skip
    known.streams = [head.stream for head in heads]
    yield from _lanes(heads, settings)


def _retention(
    connection: Connection, store: Store, settings: RelaySettings, topics: set[str], consumer_schema: str
) -> Iterator[Finding]:
    """Check that ledger retention covers the period in which an event can be redelivered."""
    stays = math.ceil(settings.stream_keep_seconds)
    needed = StreamInfo(None, settings.retention_seconds, None, stays).remember_seconds or 0
    with reading(connection):
        ledgers = [found for found in store.ledgers(connection, consumer_schema) or () if found[1] in topics]
    what = (
        f"events are kept for {format_duration(settings.retention_seconds)} (OUTBOX_RETENTION_SECONDS) and stay in streams for "
        f"{format_duration(stays)} (OUTBOX_STREAM_KEEP_SECONDS): ledgers must remember for {math.ceil(needed / 86_400)} days "
        "(CONSUMER_LEDGER_RETENTION_DAYS)"
    )
    short = [(consumer, seconds) for consumer, _, seconds in ledgers if seconds < needed]
    for consumer, seconds in dict.fromkeys(short):
        yield error(
            "retention", f"{what}, that of consumer {consumer} does for {format_duration(seconds)}: an event that comes again could be "
            "applied again, and the consumer stops",
            "Let it remember for longer first, or lower the other two. If it is gone for good: outbox drop-group "
            f"{consumer}, then consumer forget {consumer}.",
        )  # fmt: skip
    if not short:
        seen = len({consumer for consumer, _, _ in ledgers})
        yield ok("retention", f"{what}; those of {seen} consumers in this database do" if seen else what)


def _partitions(connection: Connection, store: Store, settings: RelaySettings) -> Iterator[Finding]:
    most = MOVED_ROWS + 1
    with reading(connection):
        ahead, (_, newest) = store.positions_ahead(connection), store.positions(connection)
        held = store.rows_in_default(connection, most)
        present = store.partitions(connection)
    yield from partitions(present, settings.schema_name, "outbox")
    if not newest:
        yield ok("partitions-ahead", "the outbox is empty; the relay makes partitions for what comes")
    elif ahead < settings.partition_rows:
        yield warning(
            "partitions-ahead", f"partitions of the outbox reach {max(ahead, 0)} events ahead",
            "Start a relay, which makes them every few seconds; if one runs, see its log and partition-rights.",
        )  # fmt: skip
    else:
        yield ok("partitions-ahead", f"partitions of the outbox reach {ahead} events ahead")
    if held:
        shown = f"more than {MOVED_ROWS}" if held == most else str(held)
        yield warning(
            "default-partition", f"{shown} events are in outbox_default",
            "Nothing is lost. The relay moves up to 10,000 of a range when it makes their partition; more are removed row "
            "by row once they are older than OUTBOX_RETENTION_SECONDS. See that partitions are made ahead.",
        )  # fmt: skip
    elif held is not None:
        yield ok("default-partition", "outbox_default is empty")


def _lanes(heads: Sequence[StreamHead], settings: RelaySettings) -> Iterator[Finding]:
    lanes = {topic_of(head.stream): head.lanes for head in sorted(heads, key=lambda head: head.seq)}
    wrong = {topic: count for topic, count in lanes.items() if count != settings.lanes.get(topic, 1)}
    for topic, count in wrong.items():
        yield error(
            "lanes", f"topic {topic} is spread over {count} lanes, OUTBOX_LANES says {settings.lanes.get(topic, 1)}: no "
            "relay starts with that",
            "Set OUTBOX_LANES as it was, for relay and consumers; for other lanes use a new topic.",
        )  # fmt: skip
    if not wrong:
        yield ok("lanes", f"OUTBOX_LANES agrees with the {len(lanes)} topics published so far")


def _groups(there: Router, progress: Sequence[GroupProgress], limits: Limits) -> Iterator[Finding]:
    """Check for missing or inactive groups, whose unacknowledged events block trimming."""
    fine = 0
    for group in progress:
        try:
            found = there.has_group(group.name, group.stream)
        except StreamUnusable as failure:
            yield stream_unusable(group.stream, failure)
            continue
        if not found:
            yield warning(
                "group-missing", f"group {group.name} of stream {group.stream} is not in Redis, and {group.events} events "
                "wait for it; nothing is trimmed meanwhile",
                "Start the consumer, which makes it again; `outbox drop-group` if the consumer is gone for good.",
            )  # fmt: skip
        elif group.events and group.silent_seconds >= limits.silent_seconds:
            yield warning(
                "group-silent", f"group {group.name} has acknowledged nothing of stream {group.stream} for "
                f"{format_duration(group.silent_seconds)}, and {group.events} events wait for it; they are not trimmed",
                "See that the consumer runs and look into its log; `outbox drop-group` if it is gone for good.",
            )  # fmt: skip
        else:
            fine += 1
    if fine == len(progress):
        yield ok("groups", f"{fine} groups of streams are there and go on" if fine else "no group has been seen yet")


def _publishing(
    there: Router, known: _Published, groups: Sequence[GroupProgress], settings: RelaySettings
) -> Iterator[Finding]:
    """Check that recorded events are published and that their topics have consumers."""
    newest = {head.stream: head.seq for head in known.heads}
    coming = {stream for topic in known.unsealed for stream in streams_of(topic, settings.lanes.get(topic, 1))}
    markers = own_markers(there, known.outbox, there.markers(sorted({*newest, *coming})))
    for stream, found in markers.items():
        if isinstance(found, OtherOutbox):
            yield stream_unusable(stream, found)
    waits = known.unsealed or any(
        found is None or (isinstance(found, Marker) and found.seq < newest[stream])
        for stream, found in markers.items() if stream in newest
    )  # fmt: skip
    if why := stale(markers, known.epoch):
        yield error("stale-relay", *parted(why))
    elif known.moved:
        yield warning("relay-missing", *parted(moves.NOT_ADOPTED))
    elif known.relays == 0 and waits:
        yield warning(
            "relay-missing", "events wait to be published, and no relay is connected", "Start one: outbox relay"
        )
    elif known.relays is not None:
        yield ok(
            "relay-missing", f"{known.relays} relays are connected{'' if waits else ', and nothing waits for one'}"
        )
    unread = _unread(there, [stream for stream, found in markers.items() if isinstance(found, Marker)])
    unread = unread - {topic_of(group.stream) for group in groups}  # group-missing covers these
    for topic in sorted(unread):
        yield warning(
            "topic-unread", f"nobody reads topic {topic}, which has events: no consumer has ever asked for them",
            "Start its consumer; if there is one, compare the names of the topic on both sides, letter by letter.",
        )  # fmt: skip
    if not unread:
        yield ok("topic-unread", "every topic with events has a consumer")


def _unread(there: Router, streams: Sequence[str]) -> set[str]:
    """Return the topics that have no consumer group on any of these streams."""
    groups: dict[str, int] = {}
    for stream, state in there.look(streams).items():
        if isinstance(state, StreamState):
            groups[topic_of(stream)] = groups.get(topic_of(stream), 0) + len(state.groups)
    return {topic for topic, number in groups.items() if not number}


# --- Redis checks, shared with the consumer ---


def facts_of(seen: Examination, there: Router) -> list[ServerFacts]:
    """Query the properties of the server or of each cluster primary. A failure is recorded as a finding."""
    answers = [seen.ask(partial(there.facts, node)) for node in seen.ask(there.nodes) or ()]
    return [facts for facts in answers if facts is not None]


def every_redis(servers: Sequence[ServerFacts], limits: Limits, pause_share: float) -> Iterator[Finding]:
    """Run `redis` for each server. Report problems per node, and passed checks once."""
    if len(servers) == 1:
        yield from redis(servers[0], limits, pause_share)
        return
    found = [(facts.node, finding) for facts in servers for finding in redis(facts, limits, pause_share)]
    for code in dict.fromkeys(finding.code for _, finding in found):
        these = [(node, finding) for node, finding in found if finding.code == code]
        wrong = [(node, finding) for node, finding in these if finding.level != "ok"]
        for node, finding in wrong:
            yield replace(finding, what=f"node {node}: {finding.what}")
        if not wrong:
            node, finding = these[0]
            yield replace(finding, what=f"node {node}: {finding.what}; the others are in order too")


def redis(facts: ServerFacts, limits: Limits, pause_share: float) -> Iterator[Finding]:
    """Check the Redis version and configuration.

    Args:
        pause_share: Fraction of maxmemory at which the relay pauses.
    """
    yield _version(facts)
    if facts.unknown:
        yield error(
            "redis-commands", f"the server does not know {', '.join(facts.unknown)}",
            "Use a server and not a proxy that knows only some commands; undo rename-command.",
        )  # fmt: skip
    else:
        yield ok("redis-commands", "the server knows all commands that are needed")
    if facts.protocol is None:
        yield warning(
            "redis-protocol", "HELLO is refused or unknown, so the protocol cannot be told",
            "Allow HELLO to this user; a proxy in between may not know it.",
        )  # fmt: skip
    else:
        yield ok("redis-protocol", f"RESP{facts.protocol} is spoken")
    if not facts.info:
        yield warning(
            "redis-info", "INFO is refused: memory, persistence and replication were not looked at, and the relay does not "
            "see when memory gets full", "Allow INFO to this user (ACL SETUSER … +info).",
        )  # fmt: skip
        return
    yield ok("redis-info", "INFO is allowed")
    yield _eviction(facts)
    yield _memory(facts, limits, pause_share)
    yield from _persistence(facts)
    yield from _replication(facts)


def _version(facts: ServerFacts) -> Finding:
    what = f"{facts.product} is {facts.version or 'of a version that it does not tell'}"
    if facts.version and is_too_old(facts.version):
        return error("redis-version", what, "Upgrade it: Redis 7.0 or newer, or Valkey.")
    return ok("redis-version", what)


def _eviction(facts: ServerFacts) -> Finding:
    policy, limited = str(facts.info.get("maxmemory_policy")), bool(int(facts.info.get("maxmemory", 0)))
    do = "CONFIG SET maxmemory-policy noeviction, and the same in its configuration file. Caches go to another server."
    when = "once its memory is full" if limited else "as soon as maxmemory is set"
    if policy.startswith("allkeys"):
        return error("redis-eviction", f"maxmemory-policy is {policy}: {when}, whole streams are thrown away", do)
    if policy.startswith("volatile"):
        return warning(
            "redis-eviction", f"maxmemory-policy is {policy}: no key of ours has a TTL, so none of ours is thrown away, but "
            f"{when} others on the server are", do,
        )  # fmt: skip
    return ok("redis-eviction", f"maxmemory-policy is {policy}")


def _memory(facts: ServerFacts, limits: Limits, pause_share: float) -> Finding:
    used, limit = int(facts.info.get("used_memory", 0)), int(facts.info.get("maxmemory", 0))
    if not limit:
        return warning(
            "redis-memory", f"maxmemory is not set ({used / 2**20:.0f} MiB are used): the operating system may kill the server",
            "Set maxmemory to what the machine can spare; the relay pauses before it is reached, and the outbox holds the rest.",
        )  # fmt: skip
    what = f"{used / limit:.0%} of maxmemory ({limit / 2**20:.0f} MiB) are used; the relay pauses at {pause_share:.0%}"
    do = "See which group or which other key takes the room (group-silent, MEMORY USAGE), or raise maxmemory."
    if used > limit * pause_share:
        return error("redis-memory", what, do)
    if used > limit * pause_share * limits.memory_share:
        return warning("redis-memory", what, do)
    return ok("redis-memory", what)


def _persistence(facts: ServerFacts) -> Iterator[Finding]:
    info, fsync = facts.info, facts.settings.get("appendfsync")
    if not int(info.get("aof_enabled", 0)):
        yield warning(
            "redis-aof", "appendonly is off: what a crash loses is published again, and consumers get some of it twice",
            "CONFIG SET appendonly yes, and the same in its configuration file.",
        )  # fmt: skip
    elif info.get("aof_last_write_status", "ok") != "ok":
        yield error(
            "redis-aof", "the last write of the append-only file failed: the server refuses writes",
            "See its log; most often the disk is full.",
        )  # fmt: skip
    elif info.get("aof_last_bgrewrite_status", "ok") != "ok":
        yield warning(
            "redis-aof", "the last rewrite of the append-only file failed: it goes on growing",
            "See the server's log, make room on its disk, then BGREWRITEAOF.",
        )  # fmt: skip
    else:
        yield ok("redis-aof", f"appendonly is on, appendfsync {fsync or 'unknown, CONFIG GET is refused'}")
    if info.get("rdb_last_bgsave_status", "ok") != "ok":
        yield error(
            "redis-snapshot", "the last snapshot failed: the server refuses writes until one succeeds, unless "
            "stop-writes-on-bgsave-error is no",
            "See its log, make room on its disk, then BGSAVE.",
        )  # fmt: skip
    else:
        yield ok("redis-snapshot", "the last snapshot was written, or none was due")


def _replication(facts: ServerFacts) -> Iterator[Finding]:
    info, wanted = facts.info, facts.settings.get("min-replicas-to-write")
    replicas, good = int(info.get("connected_slaves", 0)), info.get("min_slaves_good_slaves")
    if info.get("role") == "slave":
        yield error("redis-replication", "this server is a replica", "Let REDIS_URL lead to the primary.")
    elif good is not None and wanted is not None and int(good) < int(wanted):
        yield error(
            "redis-replication", f"{good} replicas are up to date, min-replicas-to-write is {wanted}: writes are refused",
            "Bring the replicas back, or lower min-replicas-to-write.",
        )  # fmt: skip
    else:
        shown = "unknown, CONFIG GET is refused" if wanted is None else wanted
        yield ok("redis-replication", f"{replicas} replicas are connected, min-replicas-to-write is {shown}")
    if facts.node:
        yield ok("redis-cluster", "cluster mode is on, and REDIS_URL says so")
    elif int(info.get("cluster_enabled", 0)):
        yield warning(
            "redis-cluster", "cluster mode is on, and REDIS_URL does not say so: streams of other nodes are refused",
            "Set REDIS_URL to redis+cluster://host:port,… with this and some other nodes.",
        )  # fmt: skip
    else:
        yield ok("redis-cluster", "cluster mode is off")


def _safety(servers: Sequence[ServerFacts], settings: RelaySettings) -> Iterator[Finding]:
    """Check that the servers can satisfy ``OUTBOX_WAIT_…``. Otherwise the relay stalls."""
    wrong = [(facts, why) for facts in servers for why in _unsafe(facts, settings)]
    for facts, why in wrong:
        yield error(
            "redis-wait", f"{f'node {facts.node}: ' if facts.node else ''}{why}",
            "Bring that about, or lower OUTBOX_WAIT_REPLICAS and OUTBOX_WAIT_AOF.",
        )  # fmt: skip
    if not wrong:
        yield ok("redis-wait", "what is published can be as safe as OUTBOX_WAIT_REPLICAS and OUTBOX_WAIT_AOF want it")


def _unsafe(facts: ServerFacts, settings: RelaySettings) -> Iterator[str]:
    then = "the relay publishes a batch, and then waits"
    replicas = facts.info.get("connected_slaves")
    if replicas is not None and int(replicas) < settings.wait_replicas:
        yield f"OUTBOX_WAIT_REPLICAS is {settings.wait_replicas}, and {replicas} replicas are connected: {then}"
    if settings.wait_aof == "no":
        return
    parts = [int(part) if part.isdigit() else 0 for part in facts.version.split(".")]
    if facts.product == "Redis" and facts.version and tuple(parts[:2]) < _WAITAOF_AT_LEAST:
        yield f"OUTBOX_WAIT_AOF is {settings.wait_aof}, and Redis {facts.version} does not know WAITAOF: the relay does not start"
    elif not int(facts.info.get("aof_enabled", 1)):
        yield f"OUTBOX_WAIT_AOF is {settings.wait_aof}, and appendonly is off: {then}"


def redis_rights(there: Router, streams: Sequence[str], side: Literal["relay", "consumer"]) -> Iterator[Finding]:
    """Check ACL permissions on these streams by probing commands without side effects.

    A full probe is slow, so streams beyond the first `_TRIED` get one only if they fail a read and write probe.
    """
    refused: dict[tuple[str, ...], list[str]] = {}
    queues = [stream for stream in streams if is_queue(stream)]
    others = [stream for stream in streams if not is_queue(stream)]
    closed = there.closed([*others[_TRIED:], *queues[_TRIED:]], side)
    for stream in [*others[:_TRIED], *queues[:_TRIED], *closed] or [_SOME_STREAM]:
        if commands := tuple(there.refused(stream, side)):
            refused.setdefault(commands, []).append(stream)
    for commands, some in refused.items():
        more = f" and {len(some) - 3} more" if len(some) > 3 else ""
        what = f"this user may not run {', '.join(commands)} on stream {', '.join(some[:3])}{more}"
        names = " ".join(f"+{command.lower().replace(' ', '|')}" for command in commands)
        do = f"Allow the commands, and the stream's keys: ACL SETUSER … {names}"
        if streams:
            yield error("redis-rights", what, do)
        else:
            yield warning("redis-rights", f"{what}, which is only a name to try: no stream is known yet", do)
    if not refused:
        yield ok("redis-rights", "this user may run every command that is needed")


def stream_unusable(stream: str, failure: StreamUnusable) -> Finding:
    """Create the finding for a stream whose key has the wrong type or is inaccessible."""
    do = "Remove the key if it is not a stream (the relay publishes it again), or see redis-rights."
    return error("stream-unusable", *parted(f"stream {stream} cannot be used: {one_line(failure)}", do))


def clocks(database: DatabaseFacts | None, servers: Sequence[ServerFacts], limits: Limits) -> Iterator[Finding]:
    """Check clock skew between this machine and the reachable servers, using a cluster's worst node."""
    known = {
        "this machine": 0.0,
        "PostgreSQL": database.ahead_seconds if database else None,
        "Redis": max((each.ahead_seconds for each in servers if each.ahead_seconds is not None), key=abs, default=None),
    }
    ahead = {name: seconds for name, seconds in known.items() if seconds is not None}
    first, last = min(ahead, key=ahead.__getitem__), max(ahead, key=ahead.__getitem__)
    apart = ahead[last] - ahead[first]
    if apart > limits.clock_seconds:
        yield warning(
            "clocks", f"the clock of {last} is {format_duration(apart)} ahead of that of {first}",
            "Let all machines keep time by NTP. Events are not lost by it, but ages and margins are wrong.",
        )  # fmt: skip
    elif len(ahead) > 1:
        yield ok("clocks", f"the clocks of {', '.join(ahead)} are {apart:.1f} s apart")
