"""The relay's periodic reads share a round trip, and one that fails does not stop the others."""

import uuid
from unittest import mock

import pytest

from outbox.transport.redis.servers import Server
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness

pytestmark = pytest.mark.long


@pytest.fixture
def harness(database_url, own_valkey):
    with RelayHarness(database_url, own_valkey().url) as created:
        loop_clock.stop("outbox")
        yield created


@pytest.fixture
def relay(harness):
    """A relay that has published an event, and whose checks of every second are due."""
    harness.write()
    created = harness.relay()
    for _ in range(2):  # the first check of the markers also reads the record of losses
        created.run_once()
        loop_clock.advance(1)
    return created


def stream_key(harness):
    return f"{harness.prefix}{{{TOPIC}}}"


def test_quiet_tick_takes_one_round_trip_for_the_reads_and_one_for_the_lease(relay):
    with mock.patch.object(Server, "run", autospec=True, side_effect=Server.run) as run:
        relay.run_once()
    commands = [[command[0] for _, command in call.args[1]] for call in run.call_args_list]
    assert commands == [[b"EVALSHA", b"INFO", b"EVALSHA", b"HGETALL"], [b"EVALSHA"]]


FAULTS = {
    "none": lambda harness, relay: None,
    "scripts": lambda harness, relay: harness.redis.script_flush(),
    "memory": lambda harness, relay: harness.redis.execute_command("ACL", "SETUSER", "default", "-info"),
    "requests": lambda harness, relay: harness.redis.set(relay._backfills._channel._requests_key(TOPIC), "text"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_next_tick_restores_a_deleted_stream(harness, relay, fault):
    FAULTS[fault](harness, relay)
    harness.redis.delete(stream_key(harness))
    assert relay.run_once().repaired == 1
    assert harness.redis.xlen(stream_key(harness)) == 1


def test_next_tick_pauses_the_streams_of_a_full_server(harness, relay):
    harness.redis.config_set("maxmemory", int(harness.redis.info("memory")["used_memory"] * 1.1))
    relay.run_once()
    assert harness.one("SELECT stream, reason FROM public.outbox_pause") == (TOPIC, "memory")


def test_request_that_arrives_during_a_backlog_does_not_wait_for_the_next_tick(harness, relay):
    harness.write()
    with mock.patch.object(relay._backfills._channel, "requests", return_value={}) as requests:
        relay.run_once()
    requests.assert_called_once_with([TOPIC])


def test_lease_of_another_outbox_is_not_used(harness, relay):
    """Behind a pooler, the database can change without an error."""
    relay._epochs.identity = str(uuid.uuid4())
    relay._load(relay._read_tick())
    assert not relay._context.is_lease_lost
