"""The periodic checks of idle streams share commands, yet each check finds what has changed in any one stream."""

from __future__ import annotations

import uuid
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from unittest import mock

import pytest

from outbox.errors import WrongKeyType
from outbox.transport.redis import servers
from outbox.transport.redis.backfill import BackfillRequest
from tests.outbox.transport.transports import GROUP, Nodes, Server
from tests.support import loop_clock

NAMES = ["a", "b", "c"]
WRITER = uuid.uuid4()


def commands_of(server: Server, action: Callable[[], object]) -> Counter[str]:
    """Count the commands, including those inside scripts. The action first runs uncounted, to load its scripts."""
    if isinstance(server, Nodes):
        pytest.skip("in a cluster, each stream needs its own commands")
    action()
    server.raw.ping()  # connects
    counts = Counter[str]()
    with server.client() as client, client.monitor() as monitor:
        action()
        server.raw.echo("end")
        while (name := monitor.next_command()["command"].split()[0]) != "ECHO":
            counts[name] += 1
    return counts


def checkpoints_key(server: Server, name: str) -> str:
    return str(server.transport.checkpoints.key(GROUP, name))


def become_quiet(server: Server) -> None:
    for name in NAMES:
        server.raw.hset(checkpoints_key(server, name), mapping={WRITER.hex: f"{ord(name)}:1:1", "changed": 0})


def test_polls_of_absent_keys_take_one_command_each(server: Server) -> None:
    def poll() -> None:
        server.transport.outboxes.listings(NAMES)
        server.transport.backfills.requests(NAMES)
        server.transport.lost_entries.read(dict.fromkeys(NAMES, "0-0"))
        server.transport.lost_entries.trim(NAMES, "1-0")

    assert commands_of(server, poll) == {"EXISTS": 4}


def test_poll_takes_one_command_again_once_the_request_is_taken(server: Server) -> None:
    channel = server.transport.backfills
    channel.send(GROUP, "c", BackfillRequest(uuid.uuid4(), "count"))
    assert channel.requests(NAMES)
    channel.take(GROUP, "c")
    assert commands_of(server, lambda: channel.requests(NAMES)) == {"EXISTS": 1}


def test_unusable_list_of_lost_events_does_not_keep_the_others_untrimmed(server: Server) -> None:
    lists = server.transport.lost_entries
    server.raw.set(f"{server.key('a')}:lost", "text")
    server.raw.xadd(f"{server.key('c')}:lost", {"data": 1}, id="1-0")
    server.raw.xadd(f"{server.key('c')}:lost", {"data": 2}, id="2-0")
    with pytest.raises(WrongKeyType):
        lists.trim(NAMES, "2-0")
    assert server.raw.xlen(f"{server.key('c')}:lost") == 1


def test_next_poll_finds_a_new_key_and_its_loss(server: Server) -> None:
    transport = server.transport
    lists = transport.lost_entries

    def poll() -> list[list[str]]:
        return [
            [name for name, outboxes in transport.outboxes.read(NAMES).items() if outboxes],
            [name for _, name in transport.backfills.requests(NAMES)],
            [name for name, page in lists.read(dict.fromkeys(NAMES, "0-0")).items() if page],
        ]

    for _ in range(2):
        assert poll() == [[], [], []]
        transport.outboxes.register("shop", {"c": 1})
        transport.backfills.send(GROUP, "c", BackfillRequest(uuid.uuid4(), "count"))
        lists.add("c", [server.add("c", {b"data": b"1"})])
        assert poll() == [["c"], ["c"], ["c"]]
        server.raw.delete(*(f"{server.key('c')}:{suffix}" for suffix in ("outboxes", "backfill", "lost")))


def test_existing_key_costs_one_extra_round_trip_per_minute(server: Server) -> None:
    if isinstance(server, Nodes):
        pytest.skip("in a cluster, each stream needs its own commands")
    loop_clock.stop("outbox")
    server.transport.outboxes.register("shop", {"c": 1})
    with mock.patch.object(servers.Server, "run", autospec=True, side_effect=servers.Server.run) as run:
        for seconds in (0, 59, 1):
            loop_clock.advance(seconds)
            server.transport.outboxes.listings(NAMES)
    assert [call.args[1][0][1][0] for call in run.call_args_list] == [
        *(b"EXISTS", b"HGETALL"),
        b"HGETALL",
        *(b"EXISTS", b"HGETALL"),
    ]


def test_checkpoints_of_all_streams_share_a_script_call(server: Server) -> None:
    store = server.transport.checkpoints
    become_quiet(server)
    resting = commands_of(server, lambda: store.rest(GROUP, NAMES, WRITER, 5))
    assert resting == {"EVALSHA": 1, "TIME": 1, "HMGET": 3, "HSET": 3}
    reading = commands_of(server, lambda: store.read(GROUP, NAMES))
    assert reading == {"EVALSHA": 1, "TIME": 1, "INFO": 1, "HGETALL": 3}
    found = store.read(GROUP, NAMES)
    kept = {name: replace(stream, checkpoints=[]) for name, stream in found.items()}
    saving = commands_of(server, lambda: store.save_verified(GROUP, kept, WRITER, 200))
    assert saving == {"EVALSHA": 1, "TIME": 1, "HMGET": 3, "HSET": 3}


def test_unusable_stream_does_not_keep_the_others_without_a_checkpoint(server: Server) -> None:
    store = server.transport.checkpoints
    server.raw.set(checkpoints_key(server, "b"), "text")
    assert list(store.save(GROUP, NAMES, WRITER, 7)) == ["b"]
    for stream in store.read(GROUP, ["a", "c"]).values():
        assert [each.seq for each in stream.checkpoints] == [7]


@pytest.mark.parametrize("change", ["none", "another worker", "data loss", "wrong type"])
def test_rest_notices_a_change_in_one_stream_and_stays_active_in_the_others(server: Server, change: str) -> None:
    store = server.transport.checkpoints
    become_quiet(server)
    if change == "another worker":
        store.save(GROUP, ["b"], uuid.uuid4(), 1)
    elif change == "data loss":
        server.raw.delete(checkpoints_key(server, "b"))
    elif change == "wrong type":
        server.raw.set(checkpoints_key(server, "b"), "text")
    assert store.rest(GROUP, NAMES, WRITER, 60) == (change == "none")
    found = store.read(GROUP, NAMES)
    assert isinstance(found["b"], WrongKeyType) == (change == "wrong type")
    for name in ("a", "c"):
        (checkpoint,) = found[name].checkpoints
        assert checkpoint.seq == ord(name)
        assert checkpoint.idle_seconds < 60


def test_inspection_of_an_empty_stream_reads_it_once(server: Server) -> None:
    server.transport.open(GROUP, ["a"])
    counts = commands_of(server, lambda: server.transport.inspect("a", groups=[GROUP], keep_seconds=60))
    assert counts == {"EVALSHA": 1, "XINFO": 3, "HMGET": 1}
