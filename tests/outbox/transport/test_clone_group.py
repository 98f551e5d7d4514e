"""A cloned consumer group, on one server and in a cluster."""

from __future__ import annotations

import uuid
from contextlib import closing

import pytest

from outbox.transport import Router
from tests.support.versions import DEFAULT_SERVER, each_server

STREAMS = ["orders:0", "orders:1", "orders:2:outbox=eu"]


@pytest.fixture(params=["server", pytest.param("cluster", marks=pytest.mark.long)])
def router(request, redis_url, prefix, clusters):
    url = clusters(DEFAULT_SERVER).url if request.param == "cluster" else redis_url
    with closing(Router.from_url(url, prefix=prefix)) as created:
        yield created


@pytest.mark.parametrize(
    ("acknowledged", "expected"), [([0, 1, 2], [3]), ([0, 2], [1, 2, 3]), ([1], [0, 1, 2, 3])], ids=str
)
def test_clone_receives_everything_from_the_first_unacknowledged_entry(router, acknowledged, expected):
    streams = router.streams
    writer = uuid.uuid4()
    router.checkpoints.save("old", STREAMS, writer, 7)
    router.checkpoints.save("new", STREAMS, uuid.uuid4(), 1)
    for stream in STREAMS:
        streams.open("old", [stream])
        for number in range(4):
            streams._command(stream, b"XADD", streams._key(stream), "*", "data", number)
        read = streams.read("old", "worker", [stream], 3, 0)
        streams.ack("old", [read[number] for number in acknowledged])
        assert streams.clone_group("old", "new", stream)
        assert [int(each.fields[b"data"]) for each in streams.read("new", "worker", [stream], 9, 0)] == expected
    for found in router.checkpoints.read("new", STREAMS).values():
        assert [(each.writer, each.seq) for each in found.checkpoints] == [(writer, 7)]


#: Entries trimmed, entries read, and the position of a pending one among those read.
POSITIONS = [(0, 0, None), (0, 20, None), (5, 20, None), (20, 20, None), (0, 250, None)]
POSITIONS += [(0, 20, 0), (0, 20, 19), (5, 20, 5), (5, 20, 10), (0, 250, 50), (0, 250, 7)]


@pytest.mark.long
@pytest.mark.parametrize("server", each_server(others=pytest.mark.long))
def test_clone_has_an_exact_backlog(own_valkey, server):
    with closing(Router.from_url(own_valkey(server).url)) as router:
        streams = router.streams
        for number, (trimmed, delivered, pending) in enumerate(POSITIONS):
            stream = f"orders{number}"
            streams.open("old", [stream])
            add(streams, stream, 250)
            read = streams.read("old", "worker", [stream], delivered, 0) if delivered else []
            streams.ack("old", [each for position, each in enumerate(read) if position != pending])
            streams._command(stream, b"XTRIM", streams._key(stream), "MAXLEN", 250 - trimmed)
            assert streams.clone_group("old", "new", stream)
            add(streams, stream, 30)
            expected = 280 - (delivered if pending is None else pending)
            assert undelivered(streams, stream) == expected, POSITIONS[number]
            streams.read("new", "worker", [stream], 3, 0)
            assert undelivered(streams, stream) == expected - 3, POSITIONS[number]


def add(streams, stream, count):
    script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'data', i) end"
    streams._command(stream, b"EVAL", script, 1, streams._key(stream), count)


def undelivered(streams, stream):
    [group] = streams.backlogs({stream: ["new"]})[stream].groups
    return group.undelivered


def test_dropped_group_is_not_cloned(router):
    router.open("old", ["orders"])
    router.drop_group("old", "orders")
    assert not router.streams.clone_group("old", "new", "orders")
    assert not router.streams.has_group("new", "orders")


def test_subscribed_worker_is_counted(router):
    observer = router.presence("old", uuid.uuid4())
    assert observer.count_subscribers() == 0
    with closing(router.presence("old", uuid.uuid4())) as worker:
        worker.subscribe()
        assert observer.count_subscribers() == 1
