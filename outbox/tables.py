"""SQLAlchemy definitions of the outbox tables, for the writer and for application queries (`metadata`).

The migrations in ``migrations/outbox`` create the tables; ``schema.sql`` there also shows the functions and the view.
There are no foreign keys, because batches can outlive the partitions they refer to.
"""

from __future__ import annotations

from functools import lru_cache

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    DateTime,
    Identity,
    Index,
    Integer,
    LargeBinary,
    MetaData,
    PrimaryKeyConstraint,
    Table,
    Text,
    Uuid,
    text,
)
from sqlalchemy.dialects.postgresql import ARRAY, JSONB
from sqlalchemy.types import UserDefinedType

from outbox.settings import check_schema


class _Named(UserDefinedType[str]):
    """A PostgreSQL type that SQLAlchemy has no class for."""

    cache_ok = True

    def __init__(self, name: str) -> None:
        self.name = name

    def get_col_spec(self, **_kw: object) -> str:
        return self.name


@lru_cache(maxsize=256)
def metadata(schema: str = "public") -> MetaData:
    """Return the MetaData of the outbox tables. For Alembic autogenerate, see `outbox.schema.include_object`.

    Raises:
        SettingsError: `schema` is not a valid name.
    """
    meta = MetaData(schema=check_schema(schema))
    now = text("clock_timestamp()")
    time = DateTime(timezone=True)
    outbox = Table(
        "outbox",
        meta,
        Column(
            "position",
            BigInteger,
            Identity(always=True),
            nullable=False,
            doc="sequence number; assigned before commit, so it does not give commit order",
        ),
        Column(
            "xid",
            _Named("xid8"),
            nullable=False,
            server_default=text("pg_current_xact_id()"),
            doc="ID of the recording transaction, which determines the event's window",
        ),
        Column("event_id", Uuid, nullable=False, doc="assigned once by the producer and reused on retries"),
        Column("topic", Text, nullable=False, doc="destination topic"),
        Column("type", Text, nullable=False, doc="event type"),
        Column("key", Text, doc="entity key; events with the same key are published in commit order"),
        Column("version", BigInteger, doc="entity version after the change"),
        Column("data", LargeBinary, nullable=False, doc="the payload, as the producer encoded it"),
        Column("content_type", Text, doc="payload media type; NULL: `application/json`"),
        Column("time", time, doc="time of occurrence; NULL: the timestamp in the ID"),
        Column("source", Text, doc="producer identifier (CloudEvents)"),
        Column("headers", JSONB(none_as_null=True), doc="JSON object with string values"),
        Column("created_at", time, nullable=False, server_default=now, doc="insertion time"),
        PrimaryKeyConstraint("position"),
        Index("outbox_xid", "xid"),
        postgresql_partition_by="RANGE (position)",
        info={
            "doc": "Recorded events. The table is append-only until retention removes events. SQL producers call "
            "the function `outbox_record`. The view `outbox_events` shows payloads as JSON."
        },
    )
    Table(
        "outbox_batch",
        meta,
        Column(
            "seq",
            BigInteger,
            primary_key=True,
            autoincrement=False,
            doc="batch number; two relays cannot seal the same number",
        ),
        Column(
            "token",
            Uuid,
            nullable=False,
            server_default=text("gen_random_uuid()"),
            doc="distinguishes batches that reuse a number after a failover or restore",
        ),
        Column("epoch", Integer, nullable=False, doc="the epoch it was sealed in"),
        Column("prev", _Named("pg_snapshot"), nullable=False, doc="snapshot at the start of the window"),
        Column("snap", _Named("pg_snapshot"), nullable=False, doc="snapshot at the end of the window"),
        Column("after", BigInteger, nullable=False, doc="lower position bound, exclusive"),
        Column("last", BigInteger, nullable=False, doc="upper position bound, inclusive"),
        Column("done", Boolean, nullable=False, doc="whether this is the window's last batch"),
        Column("events", Integer, nullable=False, doc="number of events"),
        Column("sealed_at", time, nullable=False, server_default=now, doc="time of sealing"),
        Column(
            "sealed_by",
            _Named("xid8"),
            doc="the sealing transaction, which differs from the row's `xmin` after a move to another cluster; "
            "NULL: sealed by a relay that predates `outbox_0007`",
        ),
        info={
            "doc": "Sealed batches. A batch consists of the rows visible in `snap` but not in `prev`, at positions "
            "above `after` up to `last`. Every read returns the same rows in the same order."
        },
    )
    Table(
        "outbox_stream",
        meta,
        Column("stream", Text, nullable=False, doc="the stream's name, without `OUTBOX_KEY_PREFIX`"),
        Column("seq", BigInteger, nullable=False, doc="batch number"),
        Column("lanes", Integer, nullable=False, doc="the topic's lane count at the time of sealing"),
        Column("events", Integer, nullable=False, doc="how many of the batch's events are in this stream"),
        PrimaryKeyConstraint("stream", "seq"),
        info={"doc": "The batches that contain events for each stream."},
    )
    Table(
        "outbox_epoch",
        meta,
        Column("epoch", Integer, primary_key=True, autoincrement=False, doc="epoch number"),
        Column("opened_at", time, nullable=False, server_default=now, doc="start time"),
        Column("timeline", Integer, doc="PostgreSQL timeline at the start; NULL: not reported by the server"),
        Column(
            "adopted",
            Boolean,
            nullable=False,
            server_default=text("false"),
            doc="whether it began with the adoption of a moved outbox",
        ),
        info={
            "doc": "Epochs. A new one begins when the database may have reverted to an earlier state (failover, "
            "point-in-time restore)."
        },
    )
    Table(
        "outbox_group",
        meta,
        Column("stream", Text, nullable=False, doc="stream name"),
        Column("name", Text, nullable=False, doc="group name, equal to the consumer name"),
        Column(
            "acked",
            BigInteger,
            nullable=False,
            server_default=text("0"),
            doc="batch up to which the group has acknowledged the stream; never decreases",
        ),
        Column("acked_at", time, nullable=False, server_default=now, doc="when `acked` last advanced"),
        Column("seen_at", time, nullable=False, server_default=now, doc="when the group was last seen in Redis"),
        Column("backfill_since", time, doc="since when retention has waited for the consumer's pending gap, if any"),
        Column("declared_at", time, server_default=now, doc="since when events are retained for it; NULL if unknown"),
        PrimaryKeyConstraint("stream", "name"),
        info={
            "doc": "Consumer group progress. Determines where republishing of a lost stream starts and which events "
            "retention may drop."
        },
    )
    Table(
        "outbox_pause",
        meta,
        Column("stream", Text, primary_key=True, doc="stream name"),
        Column(
            "reason",
            Text,
            nullable=False,
            doc="`memory` (`OUTBOX_MAX_MEMORY_SHARE`) or `length` (`OUTBOX_MAX_STREAM_LENGTH`)",
        ),
        Column("since", time, nullable=False, server_default=now, doc="start of the pause"),
        info={"doc": "Streams currently paused by the relay."},
    )
    Table(
        "outbox_lease",
        meta,
        Column("id", Boolean, primary_key=True, server_default=text("true"), doc="always true: there is one row"),
        Column(
            "instance",
            Text,
            nullable=False,
            server_default=text("''"),
            doc="server start time and database OID at the last renewal",
        ),
        Column(
            "origin",
            Text,
            nullable=False,
            server_default=text("''"),
            doc="system identifier and database OID at the last renewal",
        ),
        Column("timeline", Integer, nullable=False, server_default=text("0"), doc="timeline then; 0: not reported"),
        Column(
            "stamp",
            BigInteger,
            nullable=False,
            server_default=text("0"),
            doc="time of the last renewal by the Redis clock, in Unix milliseconds; always increases",
        ),
        Column("refused_by", Text, doc="digest of the Redis address and key prefix where a relay was refused"),
        Column("refused_at", BigInteger, doc="latest time of the conflict, in the unit of `stamp`"),
        Column(
            "permanent",
            Boolean,
            nullable=False,
            server_default=text("false"),
            doc="whether the refusal lasts until `outbox new-epoch`",
        ),
        Column(
            "conflict_ms",
            BigInteger,
            nullable=False,
            server_default=text("0"),
            doc="how long the conflict had lasted without a break at `refused_at`",
        ),
        info={"doc": "The last renewal of the publisher lease, which distinguishes this database from its copies."},
    )
    Table(
        "outbox_delayed",
        meta,
        *(
            Column(column.name, column.type, nullable=column.nullable, doc="as in `outbox`")
            for column in outbox.columns
            if column.name not in ("position", "xid", "created_at")
        ),
        Column("created_at", time, nullable=False, doc="insertion time of the outbox row"),
        Column("due_at", time, nullable=False, doc="the job's scheduled time"),
        PrimaryKeyConstraint("topic", "event_id"),
        Index("outbox_delayed_due", "topic", "due_at"),
        info={"doc": "Copies of long-delayed jobs. The relay moves each back to `outbox` shortly before it is due."},
    )
    Table(
        "outbox_name",
        meta,
        Column("id", Boolean, primary_key=True, server_default=text("true"), doc="always true: there is one row"),
        Column("name", Text, nullable=False, doc="the value of `OUTBOX_NAME` at its first use"),
        Column(
            "unnamed_topics",
            ARRAY(Text),
            nullable=False,
            server_default=text("'{}'"),
            doc="topics that the outbox had published before, and that keep their unnamed streams",
        ),
        Column("identity", Text, nullable=False, doc="distinguishes this outbox and its copies from other outboxes"),
        info={"doc": "The outbox's name. An unnamed outbox has no row."},
    )
    Table(
        "outbox_recordings",
        meta,
        Column("topic", Text, primary_key=True, doc="the recorded table's topic"),
        Column("name", Text, nullable=False, doc="the table's name"),
        Column("shape", JSONB, nullable=False, doc="its listed columns and its partitions"),
        Column("stale", Text, doc="why its events may no longer describe its rows"),
        Column("is_filled", Boolean, nullable=False, server_default=text("true"), doc="every row was recorded"),
        Column("is_repairing", Boolean, nullable=False, server_default=text("false"), doc="a repair has begun"),
        Column("stopped", Text, doc="unused"),
        Column("repaired", BigInteger, nullable=False, server_default=text("0"), doc="a version after the last repair"),
        Column("listed", BigInteger, nullable=False, server_default=text("0"), doc="a version from the last new field"),
        Column("changed", BigInteger, nullable=False, server_default=text("0"), doc="a version after a migration"),
        Column("slow", Text, doc="why its trigger function could not be renewed"),
        info={"doc": "The last known state of each recorded table, by which stale copies are found."},
    )
    Table(
        "outbox_snapshots",
        meta,
        Column("topic", Text, primary_key=True, doc="the recorded table's topic"),
        Column("floor", BigInteger, primary_key=True, doc="every change with a lower version is in the snapshot"),
        Column("position", BigInteger, primary_key=True, doc="the number of entries in the earlier pages"),
        Column("entries", Integer, nullable=False, doc="the number of entries in the page"),
        Column("data", LargeBinary, nullable=False, doc="the entries"),
        Column(
            "read_at",
            DateTime(timezone=True),
            nullable=False,
            server_default=text("clock_timestamp()"),
            doc="when the page was stored or last read",
        ),
        info={"doc": "The pages of the snapshots that kept copies are reading."},
        prefixes=["UNLOGGED"],
    )
    return meta


def outbox_table(schema: str = "public") -> Table:
    """The outbox in `schema`."""
    return metadata(schema).tables[f"{schema}.outbox"]
