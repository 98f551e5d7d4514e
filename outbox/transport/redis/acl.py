"""Least-privilege Redis and Valkey ACL users for the relay, consumers and monitoring.

Scripts run with the caller's permissions, so the lists include every command they call. A script that is denied a
command is not rolled back.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from outbox.envelope import is_queue
from outbox.transport.presence import PRESENCE_PREFIX
from outbox.transport.redis.lease import LEASE_PREFIX
from outbox.transport.reports import REPORTS_KEY

_ALWAYS: Final = "info time eval evalsha exists hmget cluster|slots cluster|info asking"
_INSPECT_STREAMS: Final = "xrange xrevrange xpending xinfo|stream xinfo|groups xinfo|consumers"
_STREAMS: Final = {
    "relay": f"{_INSPECT_STREAMS} hgetall hset hdel hincrby xadd xtrim xgroup|destroy xgroup|delconsumer",
    # Consumers also store checkpoints, request backfills, remove stale consumer names and trim their replay streams.
    "consumer": f"{_INSPECT_STREAMS} hget hgetall hset hdel hincrby xgroup|create xreadgroup xack xclaim xtrim "
    "xgroup|delconsumer",
    "monitor": f"{_INSPECT_STREAMS} hgetall",
}
_INSPECT_QUEUES: Final = (
    "smembers hget hgetall hkeys hlen hexists llen lrange lindex zcard zscore zcount zrange zrevrange zrangebyscore "
    "zrevrangebyscore"
)
_MODIFY_QUEUES: Final = (
    f"{_INSPECT_QUEUES} sadd del hset hsetnx hdel hincrby lpush rpush lpop lpos lset lrem zadd zrem zpopmin "
    "publish subscribe unsubscribe"
)
_QUEUES: Final = {"relay": _MODIFY_QUEUES, "consumer": _MODIFY_QUEUES, "monitor": _INSPECT_QUEUES}
_REPORTS: Final = {"relay": "hgetall hdel", "consumer": "hset", "monitor": "hgetall"}
_PRESENCE: Final = "hset hdel hvals publish subscribe pubsub|numsub"


def users(topics: Sequence[str] = (), key_prefix: str = "", name: str = "outbox") -> list[str]:
    """Return one ACL SETUSER command per user, replacing its permissions and preserving its passwords.

    Args:
        topics: Topics, and queues as ``queue/mail``. Empty allows all current and future ones.
        key_prefix: The value of ``OUTBOX_KEY_PREFIX``.
        name: Prefix of the user names.
    """
    queues = [topic for topic in topics if is_queue(topic)]
    keys = [f"{key_prefix}{{{topic}}}*" for topic in topics]
    keys += [f"{key_prefix}{{{topic}:*" for topic in topics]  # lanes, replay streams and named outboxes
    channels = [f"{key_prefix}{{{queue}{rest}" for queue in queues for rest in ("}:*", ":*")]
    if not topics:
        keys, channels = [f"{key_prefix}{{*"], [f"{key_prefix}{{queue/*"]
    else:
        keys.append(key_prefix + REPORTS_KEY)
    if queues or not topics:
        keys.append(f"{key_prefix}queues")
    commands = []
    for kind in _STREAMS:
        allowed = [_ALWAYS] + [_STREAMS[kind]] * (len(queues) < len(topics) or not topics)
        allowed += [_QUEUES[kind]] * (bool(queues) or not topics)
        allowed.append(_REPORTS[kind])
        if kind == "relay":
            allowed.append("memory|usage")
        rules = [f"~{key}" for key in keys]
        if topics and kind != "consumer":
            rules.append(f"~{key_prefix}{{{LEASE_PREFIX}*")
        if kind != "monitor":
            rules += [f"&{channel}" for channel in channels]
        if kind == "consumer":
            allowed.append(_PRESENCE)
            if topics:
                rules.append(f"~{key_prefix}{PRESENCE_PREFIX}*")
            rules.append(f"&{key_prefix}{PRESENCE_PREFIX}*")
        rules += [f"+{command}" for command in _unique_commands(allowed)]
        commands.append(
            f"ACL SETUSER {name}_{kind} on clearselectors resetkeys resetchannels nocommands {' '.join(rules)}"
        )
    return commands


def _unique_commands(lists: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(command for names in lists for command in names.split()))
