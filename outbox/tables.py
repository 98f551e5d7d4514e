"""The outbox's tables as SQLAlchemy sees them, for the writer and for users who look at them with SQLAlchemy (`metadata`).

The migrations under ``migrations/outbox`` make them; partitions, functions and the view are only there. No foreign keys:
partitions of the outbox are dropped while batches that name them may stay.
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
from sqlalchemy.dialects.postgresql import JSONB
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
    """MetaData of the outbox's tables in `schema`. What keeps autogenerate calm is `outbox.schema.include_object`.

    Raises:
        SettingsError: `schema` is not a name that can be used.
    """
    meta = MetaData(schema=check_schema(schema))
    now = text("clock_timestamp()")
    time = DateTime(timezone=True)
    Table(
        "outbox",
        meta,
        Column(
            "position",
            BigInteger,
            Identity(always=True),
            nullable=False,
            doc="where the event stands; handed out before commit, so not an order of commits",
        ),
        Column(
            "xid",
            _Named("xid8"),
            nullable=False,
            server_default=text("pg_current_xact_id()"),
            doc="the transaction that recorded it: what the relay's windows are made of",
        ),
        Column("event_id", Uuid, nullable=False, doc="made once by the producer, the same at each of its tries"),
        Column("topic", Text, nullable=False, doc="where it is published"),
        Column("type", Text, nullable=False, doc="what happened"),
        Column("key", Text, doc="what it is about; events of one key are published in commit order"),
        Column("version", BigInteger, doc="of the key's entity after the change"),
        Column("data", LargeBinary, nullable=False, doc="the payload, as the producer encoded it"),
        Column("content_type", Text, doc="of the payload; NULL: `application/json`"),
        Column("time", time, doc="when it happened; NULL: the instant in the id"),
        Column("source", Text, doc="what produced it (CloudEvents)"),
        Column("headers", JSONB(none_as_null=True), doc="an object of strings"),
        Column("created_at", time, nullable=False, server_default=now, doc="when it was recorded"),
        PrimaryKeyConstraint("position"),
        Index("outbox_xid", "xid"),
        postgresql_partition_by="RANGE (position)",
        info={
            "doc": "The events, append-only: rows are inserted once, never updated or deleted; whole partitions are "
            "dropped. Producers in SQL call the function `outbox_record`; people look at the view "
            "`outbox_events`, which shows payloads as JSON."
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
            doc="its number; two relays cannot seal the same one",
        ),
        Column(
            "token",
            Uuid,
            nullable=False,
            server_default=text("gen_random_uuid()"),
            doc="tells it from a batch of that number in another history of the database",
        ),
        Column("epoch", Integer, nullable=False, doc="the epoch it was sealed in"),
        Column("prev", _Named("pg_snapshot"), nullable=False, doc="the snapshot before"),
        Column("snap", _Named("pg_snapshot"), nullable=False, doc="the snapshot that it reads up to"),
        Column("after", BigInteger, nullable=False, doc="position after which it begins"),
        Column("last", BigInteger, nullable=False, doc="its last position"),
        Column("done", Boolean, nullable=False, doc="whether the window ends with it"),
        Column("events", Integer, nullable=False, doc="how many there are in it"),
        Column("sealed_at", time, nullable=False, server_default=now, doc="when"),
        Column(
            "sealed_by",
            _Named("xid8"),
            doc="the sealing transaction, which differs from the row's `xmin` after a move to another cluster; "
            "NULL: sealed by a relay that predates `outbox_0007`",
        ),
        info={
            "doc": "The sealed batches. One is the rows visible in `snap`, not visible in `prev`, at positions after "
            "`after` up to `last`: the same rows in the same order whenever it is read."
        },
    )
    Table(
        "outbox_stream",
        meta,
        Column("stream", Text, nullable=False, doc="the stream's name, without `OUTBOX_KEY_PREFIX`"),
        Column("seq", BigInteger, nullable=False, doc="the batch"),
        Column("lanes", Integer, nullable=False, doc="over how many lanes its topic was spread then"),
        Column("events", Integer, nullable=False, doc="how many of the batch's events are in this stream"),
        PrimaryKeyConstraint("stream", "seq"),
        info={"doc": "Which batches a stream is made of."},
    )
    Table(
        "outbox_epoch",
        meta,
        Column("epoch", Integer, primary_key=True, autoincrement=False, doc="its number"),
        Column("opened_at", time, nullable=False, server_default=now, doc="when it began"),
        Column("timeline", Integer, doc="PostgreSQL's timeline that it began on; NULL: the server does not say it"),
        Column(
            "adopted",
            Boolean,
            nullable=False,
            server_default=text("false"),
            doc="whether it began with the adoption of a moved outbox, which restarts batch numbers",
        ),
        info={
            "doc": "The epochs: a new one begins when the database may have gone back (failover, point-in-time restore)."
        },
    )
    Table(
        "outbox_group",
        meta,
        Column("stream", Text, nullable=False, doc="the stream"),
        Column("name", Text, nullable=False, doc="the group, which is the consumer's name"),
        Column(
            "acked",
            BigInteger,
            nullable=False,
            server_default=text("0"),
            doc="everything of the stream up to this batch is acknowledged; it never goes back",
        ),
        Column("acked_at", time, nullable=False, server_default=now, doc="when that last moved"),
        Column("seen_at", time, nullable=False, server_default=now, doc="when the group was last seen in Redis"),
        PrimaryKeyConstraint("stream", "name"),
        info={
            "doc": "How far the consumer groups are: what a lost stream is published again from, and what may be "
            "dropped."
        },
    )
    Table(
        "outbox_pause",
        meta,
        Column("stream", Text, primary_key=True, doc="the stream"),
        Column(
            "reason",
            Text,
            nullable=False,
            doc="`memory` (`OUTBOX_MAX_MEMORY_SHARE`) or `length` (`OUTBOX_MAX_STREAM_LENGTH`)",
        ),
        Column("since", time, nullable=False, server_default=now, doc="since when"),
        info={"doc": "Streams that the relay has paused, for as long as they are."},
    )
    return meta


def outbox_table(schema: str = "public") -> Table:
    """The outbox in `schema`."""
    return metadata(schema).tables[f"{schema}.outbox"]
