"""Parts that Redis cannot take in one request, on streams and queues."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import pytest
import redis

from outbox.embedded import ValkeyServer
from outbox.envelope import is_queue, wire
from outbox.errors import TooLarge, TransportError, TransportUnavailable
from outbox.transport import ListTransport, Marker, Part, StreamTransport
from outbox.transport.redis.servers import Call, Command, Server

FIRST, SECOND = Marker(1, 1, "first"), Marker(1, 2, "second")
LIMIT = 50_000


class Crash(Exception):
    """The relay died."""


class Limited(Server):
    """Closes the connection on large requests, like a proxy. Calls `after_piece` when a request with events has run."""

    def __init__(self, client: redis.Redis, after_piece: Callable[[int], object]) -> None:
        super().__init__(client)
        self._after_piece, self._pieces = after_piece, 0

    def run(self, calls: Sequence[Call], then: Sequence[Command] = ()) -> list[Any]:
        size = sum(len(value) for _, command in calls for value in command if isinstance(value, bytes))
        if size > LIMIT:
            raise TransportUnavailable("closed", "ConnectionError")
        replies = super().run(calls, then)
        if size > 5000 and not isinstance(replies[0], TransportError):
            self._pieces += 1
            self._after_piece(self._pieces)
        return replies


class Target:
    """A stream or queue."""

    def __init__(self, client: redis.Redis, prefix: str, name: str) -> None:
        self.client, self.prefix, self.name, self.key = client, prefix, name, f"{prefix}{{{name}}}"
        self.direct = self._transport(Server(client))

    def _transport(self, server: Server) -> StreamTransport | ListTransport:
        return (ListTransport if is_queue(self.name) else StreamTransport)(server, self.prefix)

    def publish(self, part: Part, after_piece: Callable[[int], object] = lambda _: None) -> object:
        """Publish through a limited connection, as a newly started relay."""
        return self._transport(Limited(self.client, after_piece)).publish([part])[0]

    def interrupt(self, part: Part) -> None:
        def crash(piece: int) -> None:
            if piece == 2:
                raise Crash

        with pytest.raises(Crash):
            self.publish(part, crash)

    def resumed(self, part: Part) -> Part:
        found = self.direct.markers([self.name])[self.name]
        assert not isinstance(found, TransportError)
        return replace(part, expected=found)

    def part(self, expected: Marker | None, marker: Marker, sizes: Sequence[int] = (10_000,) * 12) -> Part:
        rows = [
            (b"x" * size, str(uuid.uuid4()), "e", "k" if n % 5 else None, None, None, None, None, None)
            for n, size in enumerate(sizes)
        ]
        return Part(self.name, expected, marker, wire(rows, marker.label))

    def ids(self) -> list[str]:
        if is_queue(self.name):
            return [each.decode() for each in self.client.lrange(f"{self.key}:ready:normal", 0, -1)]  # type: ignore[union-attr]
        return [fields[b"id"].decode() for _, fields in self.client.xrange(self.key)]  # type: ignore[union-attr]

    def dump(self) -> dict[bytes, Any]:
        return {key: self.client.dump(key) for key in self.client.scan_iter(f"{self.key}*")}

    def revert(self, state: dict[bytes, Any]) -> None:
        self.client.delete(*self.dump())
        for key, value in state.items():
            self.client.restore(key, 0, value)


def ids(*parts: Part) -> list[str]:
    return [entry[b"id"].decode() for part in parts for run in part.runs for entry in run.entries()]


@pytest.fixture(params=["topic", "queue/mail"])
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def target(redis_url: str, prefix: str, name: str) -> Iterator[Target]:
    with redis.Redis.from_url(redis_url) as client:
        yield Target(client, prefix, name)


def test_crash_between_pieces_resumes_without_duplicates(target: Target) -> None:
    parts = [target.part(None, FIRST), target.part(FIRST, SECOND)]
    for part in parts:
        target.interrupt(part)
        assert target.resumed(part).expected == (part.expected or replace(FIRST, seq=0))
        assert target.publish(target.resumed(part)) == part.marker
    assert target.ids() == ids(*parts)
    assert target.direct.inspect(target.name).missing == 0


def test_lost_replies_add_no_duplicates(target: Target) -> None:
    def lose(_piece: int) -> None:
        raise TransportUnavailable("lost", "ConnectionError")

    part = target.part(None, FIRST)
    assert target.publish(part, lose) == FIRST
    assert target.ids() == ids(part)


def test_two_relays_add_each_event_once(target: Target) -> None:
    part = target.part(None, FIRST, (10_000,) * 24)
    assert target.publish(part, lambda piece: piece == 1 and target.interrupt(target.resumed(part))) == FIRST
    assert target.ids() == ids(part)


def test_relay_without_pieces_completes_the_batch(target: Target) -> None:
    part = target.part(None, FIRST)
    assert target.publish(part, lambda piece: piece == 1 and target.direct.publish([target.resumed(part)])) == FIRST
    assert list(dict.fromkeys(target.ids())) == ids(part)


def test_pieces_lost_in_a_failover_are_sent_again(target: Target) -> None:
    first, second = target.part(None, FIRST, [1]), target.part(FIRST, SECOND)
    target.publish(first)
    before = target.dump()
    assert target.publish(second, lambda piece: piece == 2 and target.revert(before)) == SECOND
    assert target.ids() == ids(first, second)


def test_deleted_entries_invalidate_the_progress(target: Target) -> None:
    part = target.part(None, FIRST)
    target.interrupt(part)
    target.client.delete(*(key for key in target.dump() if not key.endswith(b":relay")))
    assert target.publish(target.resumed(part)) == FIRST
    assert target.ids() == ids(part)


def test_restart_by_an_older_relay_invalidates_the_progress(target: Target) -> None:
    part = target.part(None, FIRST)
    target.interrupt(part)
    if is_queue(target.name):
        target.client.lpop(f"{target.key}:ready:normal")
    else:
        target.client.xtrim(target.key, 1, approximate=False)
    metadata, found = f"{target.key}:relay", target.resumed(part).expected
    assert found is not None
    progress: Any = target.client.hget(metadata, "partial")
    target.direct.publish([Part(target.name, found, found, [])])
    target.client.hset(metadata, "partial", progress)  # that relay does not delete the field
    assert target.publish(target.resumed(part)) == FIRST
    assert set(target.ids()) == set(ids(part))


def test_interrupted_restart_does_not_keep_the_newer_marker(target: Target) -> None:
    target.publish(target.part(None, SECOND, [1]))
    part = target.part(SECOND, FIRST)
    target.interrupt(part)
    assert target.resumed(part).expected == replace(FIRST, seq=0)


def test_group_has_not_acknowledged_an_incomplete_batch(target: Target) -> None:
    target.publish(target.part(None, FIRST, [1]))
    target.interrupt(target.part(FIRST, SECOND))
    target.direct.open("group", [target.name])
    target.direct.ack("group", target.direct.read("group", "worker", [target.name], 100, 0))
    assert [group.acked for group in target.direct.inspect(target.name).groups] == [1]


def test_appended_part_counts_as_one_replay_step(target: Target) -> None:
    first, appended = target.part(None, FIRST, [1]), replace(target.part(FIRST, FIRST), append=True)
    target.publish(first)
    assert target.publish(appended) == FIRST
    assert target.ids() == ids(first, appended)
    assert (target.direct.info(target.name).replayed or (0, 0))[1] == 1


def test_oversized_event_is_named_and_retries_add_nothing(target: Target) -> None:
    part = target.part(None, FIRST, [10, 10, 2 * LIMIT, 10])
    for _ in range(2):
        error = target.publish(target.resumed(part))
        assert isinstance(error, TooLarge)
        assert ids(part)[2] in str(error)
        assert target.ids() == ids(part)[:2]


@pytest.mark.long
@pytest.mark.parametrize("setting", ["proto-max-bulk-len", "client-query-buffer-limit"])
def test_server_limit_is_found_without_config(own_valkey: Callable[..., ValkeyServer], name: str, setting: str) -> None:
    with redis.Redis.from_url(own_valkey(settings={setting: "1mb", "rename-command": 'CONFIG ""'}).url) as client:
        target = Target(client, "", name)
        parts = [target.part(None, FIRST, [100_000] * 30), target.part(FIRST, SECOND, [100_000] * 30)]
        assert target.direct.publish(parts) == [FIRST, SECOND]
        assert target.ids() == ids(*parts)


@pytest.mark.long
def test_batch_larger_than_free_memory_passes_as_consumers_drain_it(
    own_valkey: Callable[..., ValkeyServer], name: str
) -> None:
    with redis.Redis.from_url(own_valkey().url) as client:
        target, received = Target(client, "", name), list[str]()
        target.direct.open("group", [name])
        client.config_set("maxmemory", client.info("memory")["used_memory"] + 2_000_000)  # type: ignore[index]
        part, done = target.part(None, FIRST, [50_000] * 120), False
        for _ in range(120):
            done = done or target.direct.publish([target.resumed(part)]) == [FIRST]
            deliveries = target.direct.read("group", "worker", [name], 5, 0)
            received += [each.fields[b"id"].decode() for each in deliveries]
            if deliveries:
                target.direct.ack("group", deliveries)
            target.direct.inspect(name, keep_seconds=0)
        assert received == ids(part)
