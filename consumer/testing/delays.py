"""Let time pass for the delayed events, delayed jobs and retries of one test.

No clock is changed. The due times that the servers store are moved back instead, so advances add up, a delay that is
recorded later counts from the advanced time, and nothing outlives the test's databases and keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from typing import Any, LiteralString

from psycopg import sql

from consumer.testing.servers import Servers, connect
from outbox.envelope import is_queue
from outbox.settings.application import configured_schema
from outbox.store import Store
from outbox.transport.redis import connect as redis
from outbox.transport.redis.servers import run_command
from outbox.transport.types import or_raise

_MILLISECOND = timedelta(milliseconds=1)
_REDIS_SECONDS = 10
_PAGE = 1000

# A retry is a failed attempt or a `RetryLater`. Parked events wait for a deployment or another event instead.
# A job's row in outbox_delayed is only a copy: Redis decides when the job is due.
_SHORTEST: LiteralString = """
    SELECT min(due_at) - now() FROM (
        SELECT due_at FROM {outbox}.outbox_delayed WHERE NOT starts_with(topic, 'queue/')
        UNION ALL
        SELECT next_attempt_at FROM {consumer}.message_failures WHERE reason = 'failed'
    ) AS waiting WHERE due_at > now()
"""
_SHORTEN: LiteralString = """
    WITH events AS (
        UPDATE {outbox}.outbox_delayed SET due_at = due_at - make_interval(secs => %(seconds)s)
        WHERE NOT starts_with(topic, 'queue/')
    )
    UPDATE {consumer}.message_failures SET next_attempt_at = next_attempt_at - make_interval(secs => %(seconds)s)
    WHERE reason = 'failed'
"""
# KEYS[1] is a queue's :delayed (see queue.lua). Times are in milliseconds.
_SHORTEST_JOB = """
    local time = redis.call('TIME')
    local now = time[1] * 1000 + math.floor(time[2] / 1000)
    local due = redis.call('ZRANGEBYSCORE', KEYS[1], now + 1, '+inf', 'WITHSCORES', 'LIMIT', 0, 1)[2]
    return due and due - now
"""
_SHORTEN_JOBS = """
    for _, id in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do redis.call('ZINCRBY', KEYS[1], -ARGV[1], id) end
"""


class Delays:
    """Everything that waits for a time on a test's servers, even if the test does not run its consumer.

    Attributes:
        advanced: The time that the test has let pass so far.
    """

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self.advanced = timedelta(0)

    def shortest(self) -> timedelta | None:
        """Return the time until the next due time that is still ahead, if there is one."""
        waits = [wait for cursor in self._on_databases(_SHORTEST) for (wait,) in cursor if wait is not None]
        waits += [wait * _MILLISECOND for wait in self._on_queues(_SHORTEST_JOB) if wait is not None]
        return min(waits, default=None)

    def shorten(self, duration: timedelta) -> None:
        """Move every due time back."""
        list(self._on_databases(_SHORTEN, seconds=duration.total_seconds()))
        self._on_queues(_SHORTEN_JOBS, duration / _MILLISECOND)
        self.advanced += duration

    def release_due(self) -> int:
        """Move due events to the outbox, which a running relay does only at intervals. Return their number."""
        table = Store(configured_schema("OUTBOX_SCHEMA")).delayed
        released = 0
        for url in self._servers.database_urls.values():
            with connect(url) as connection:
                times = table.due_times(connection)
                for topic in sorted(times.first, key=times.first.__getitem__):
                    if not is_queue(topic):
                        released += table.release_due(connection, topic, times.now, _PAGE)
        return released

    def _on_databases(self, statement: LiteralString, **values: Any) -> Iterator[Any]:
        query = sql.SQL(statement).format(
            outbox=sql.Identifier(configured_schema("OUTBOX_SCHEMA")),
            consumer=sql.Identifier(configured_schema("CONSUMER_SCHEMA")),
        )
        for url in self._servers.database_urls.values():
            with connect(url) as connection:
                yield connection.execute(query, values)

    def _on_queues(self, script: str, *arguments: Any) -> list[Any]:
        replies = []
        pattern = f"*{self._servers.key_prefix}*:delayed"
        with closing(redis.connect(self._servers.redis_url, timeout_seconds=_REDIS_SECONDS)) as servers:
            for server in servers.nodes().values():
                keys = set()
                cursor: Any = None
                while cursor != b"0":
                    cursor, page = run_command(server, "", (b"SCAN", cursor or 0, "MATCH", pattern, "COUNT", 1000))
                    keys.update(page)
                replies += server.run([(key, (b"EVAL", script, 1, key, *arguments)) for key in keys])
        return list(map(or_raise, replies))
