"""Commands that test ACL permissions without side effects."""

from __future__ import annotations

from typing import Literal

from outbox.envelope import is_queue
from outbox.transport.redis.servers import Command

#: Key placeholders for the probes, and a nonexistent group.
STREAM_KEY, METADATA_KEY, _MISSING_GROUP = "<stream>", "<stream>:relay", "outbox-doctor:nobody"
#: Permission probes for each role's commands, including those in scripts. None has an effect: each is read-only or uses
#: a nonexistent group, an impossible ID or invalid arguments.
PROBES: dict[str, list[Command]] = {
    "relay": [
        (b"INFO", "memory"),
        (b"EVAL", "return 0", 0),
        (b"EVALSHA", "0" * 40, 0),
        (b"TIME",),
        (b"EXISTS", STREAM_KEY),
        (b"XINFO", b"STREAM", STREAM_KEY),
        (b"XINFO", b"GROUPS", STREAM_KEY),
        (b"XINFO", b"CONSUMERS", STREAM_KEY, _MISSING_GROUP),
        (b"XPENDING", STREAM_KEY, _MISSING_GROUP),
        (b"XRANGE", STREAM_KEY, "-", "-"),
        (b"XREVRANGE", STREAM_KEY, "-", "-"),
        (b"XADD", STREAM_KEY, "NOMKSTREAM", "0-0", "", ""),
        (b"XTRIM", STREAM_KEY, "MINID", "0-0"),
        (b"XGROUP", b"DESTROY", STREAM_KEY, _MISSING_GROUP),
        (b"XGROUP", b"DELCONSUMER", STREAM_KEY, _MISSING_GROUP, ""),
        (b"HMGET", METADATA_KEY, "batch"),
        (b"HSET", METADATA_KEY, "batch", "", "odd"),
        (b"HDEL", METADATA_KEY, _MISSING_GROUP),
        (b"HINCRBY", METADATA_KEY, "absent", "no number"),
    ],
    "consumer": [
        (b"XGROUP", b"CREATE", STREAM_KEY, _MISSING_GROUP, "no id"),
        (b"XACK", STREAM_KEY, _MISSING_GROUP, "0-0"),
        (b"XREADGROUP", b"GROUP", _MISSING_GROUP, "", "STREAMS", STREAM_KEY, ">"),
        (b"XPENDING", STREAM_KEY, _MISSING_GROUP),
        (b"XCLAIM", STREAM_KEY, _MISSING_GROUP, "", 0, "0-0"),
        (b"XRANGE", STREAM_KEY, "-", "-"),
        (b"HMGET", METADATA_KEY, "lanes"),
        (b"EVAL", "return 0", 0),
        (b"EVALSHA", "0" * 40, 0),
    ],
    # Used by the queue scripts of both roles. See also `QUEUE_WRITES`.
    "queue": [
        (b"EVAL", "return 0", 0),
        (b"EVALSHA", "0" * 40, 0),
        (b"TIME",),
        (b"DEL", STREAM_KEY),
        (b"HMGET", METADATA_KEY, "batch"),
        (b"HGET", METADATA_KEY, "batch"),
        (b"HGETALL", STREAM_KEY),
        (b"HKEYS", STREAM_KEY),
        (b"HLEN", STREAM_KEY),
        (b"HEXISTS", STREAM_KEY, ""),
        (b"HSET", METADATA_KEY, "batch", "", "odd"),
        (b"HDEL", METADATA_KEY, _MISSING_GROUP),
        (b"HINCRBY", METADATA_KEY, "batch", "no number"),
        (b"LLEN", STREAM_KEY),
        (b"LRANGE", STREAM_KEY, 0, 0),
        (b"LINDEX", STREAM_KEY, 0),
        (b"LPOP", STREAM_KEY),
        (b"LREM", STREAM_KEY, 0, ""),
        (b"ZADD", STREAM_KEY, "no number", ""),
        (b"ZREM", STREAM_KEY, ""),
        (b"ZCARD", STREAM_KEY),
        (b"ZSCORE", STREAM_KEY, ""),
        (b"ZCOUNT", STREAM_KEY, 0, 0),
        (b"ZRANGE", STREAM_KEY, 0, 0),
        (b"ZREVRANGE", STREAM_KEY, 0, 0),
        (b"ZRANGEBYSCORE", STREAM_KEY, 0, 0),
        (b"ZREVRANGEBYSCORE", STREAM_KEY, 0, 0),
        (b"ZPOPMIN", STREAM_KEY),
    ],
}
#: Stream commands for checkpoints and backfills. Delivery works without them, and earlier ACLs lack some.
RECOVERY_PROBES: dict[str, list[Command]] = {
    "relay": [(b"HGETALL", METADATA_KEY)],
    "consumer": [
        (b"HGET", METADATA_KEY, "batch"),
        (b"HGETALL", METADATA_KEY),
        (b"HSET", METADATA_KEY, "batch", "", "odd"),
        (b"HDEL", METADATA_KEY, _MISSING_GROUP),
    ],
}
#: Queue commands that have no harmless form. They are checked with ``redis.acl_check_cmd``, which does not run them.
QUEUE_WRITES: list[tuple[str, ...]] = [
    ("LPUSH", STREAM_KEY, ""),
    ("RPUSH", STREAM_KEY, ""),
    ("HSETNX", STREAM_KEY, "", ""),
    ("SADD", STREAM_KEY, ""),
    ("SMEMBERS", STREAM_KEY),
    ("PUBLISH", f"{STREAM_KEY}:x", ""),
    ("SUBSCRIBE", f"{STREAM_KEY}:x"),
]
#: Arguments with which the durability commands return immediately.
WAIT_PROBES: dict[str, tuple[int, ...]] = {"WAIT": (0, 1), "WAITAOF": (0, 0, 1)}
#: Probes for key access. Once all commands are verified on one stream, these suffice for the other streams.
KEY_ACCESS_COMMANDS = (b"XRANGE", b"XADD", b"XACK", b"HMGET", b"HSET", b"LLEN", b"ZADD")
#: Additional commands that both roles need in a cluster.
CLUSTER_PROBES: list[Command] = [(b"CLUSTER", b"SLOTS"), (b"CLUSTER", b"INFO"), (b"ASKING",)]


def probes_for(stream: str, side: Literal["relay", "consumer"]) -> list[Command]:
    return PROBES["queue"] if is_queue(stream) else [*PROBES[side], *RECOVERY_PROBES[side]]


def command_name(probe: Command) -> str:
    """Return a probe's command and subcommand, which are its bytes elements."""
    return " ".join(part.decode() for part in probe if isinstance(part, bytes) and part != b"GROUP")
