"""The relay's periodic reads share a round trip, and one that fails does not stop the others."""

from unittest import mock

import pytest

from outbox.transport import Router
from outbox.transport.redis.servers import Server
from outbox.transport.shared_reads import RelayReadings, find_unclaimable, read_for_relay
from tests.support import loop_clock
from tests.support.relay_harness import TOPIC, RelayHarness

pytestmark = pytest.mark.long

LEASE_RENEWAL = [[b"EVALSHA"], [b"EVALSHA"]]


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


def commands_of_an_iteration(relay):
    with mock.patch.object(Server, "run", autospec=True, side_effect=Server.run) as run:
        relay.run_once()
    return [[command[0] for _, command in call.args[1]] for call in run.call_args_list]


def test_memory_markers_and_requests_share_a_round_trip(relay):
    assert commands_of_an_iteration(relay) == [*LEASE_RENEWAL, [b"INFO", b"EVALSHA", b"HGETALL"]]


def test_requests_are_read_only_when_they_are_due(relay):
    relay.run_once()
    relay._context.marker_check.trigger()
    assert commands_of_an_iteration(relay) == [[b"INFO", b"EVALSHA"]]


FAULTS = {
    "none": lambda harness, relay: None,
    "scripts": lambda harness, relay: harness.redis.script_flush(),
    "memory": lambda harness, relay: harness.redis.execute_command("ACL", "SETUSER", "default", "-info"),
    "requests": lambda harness, relay: harness.redis.set(relay._backfills._channel._requests_key(TOPIC), "text"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_next_check_restores_a_deleted_stream(harness, relay, fault):
    FAULTS[fault](harness, relay)
    harness.redis.delete(stream_key(harness))
    assert relay.run_once().repaired == 1
    assert harness.redis.xlen(stream_key(harness)) == 1


def test_next_check_pauses_the_streams_of_a_full_server(harness, relay):
    harness.redis.config_set("maxmemory", int(harness.redis.info("memory")["used_memory"] * 1.1))
    relay.run_once()
    assert harness.one("SELECT stream, reason FROM public.outbox_pause") == (TOPIC, "memory")


@pytest.mark.parametrize("work", ["new events", "catch-up"])
def test_request_that_arrives_during_other_work_does_not_wait_for_the_next_check(harness, relay, work):
    if work == "new events":
        harness.write()
    else:
        harness.redis.delete(stream_key(harness))
    with mock.patch.object(relay._backfills._channel, "requests", return_value={}) as requests:
        relay.run_once()
    requests.assert_called_once_with([TOPIC])


def test_stream_with_a_request_or_an_error_is_left_to_the_poll(harness, relay):
    key_of = relay._backfills._channel._requests_key
    harness.redis.hset(key_of("requested"), "ledger", "request")
    harness.redis.set(key_of("unusable"), "text")
    readings = read_for_relay(relay._context.transport, [], ["requested", "unusable", "quiet"])
    assert readings.without_requests == {"quiet"}


def test_stream_with_an_expired_claim_or_an_error_is_left_to_the_scan(harness, relay):
    router = relay._context.transport
    router.open("group", [TOPIC, "quiet"])
    router.read("group", "dead", [TOPIC], 1, 0)
    streams = [TOPIC, "quiet", "without-group"]
    assert find_unclaimable(router, "group", streams, 0) == {"quiet"}
    assert find_unclaimable(router, "group", streams, 600) == {TOPIC, "quiet"}


def test_marker_that_was_behind_is_read_again(harness, relay):
    """Another relay may have caught the stream up, and stored a consumer's position after the shared read."""
    with mock.patch.object(relay._inspector._catch_up._losses, "check") as check:
        relay._inspector._catch_up.check_markers({TOPIC: None})
    check.assert_called_once_with(harness.transport().markers([TOPIC]))


class Forwarding:
    def __init__(self, inner):
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)


class Subclass(Router):
    pass


@pytest.mark.parametrize(
    "modified",
    [
        Forwarding,
        lambda router: Subclass(router.streams, router.lists),
        lambda router: Router(Forwarding(router.streams), router.lists),
    ],
    ids=["wrapper", "subclass", "part"],
)
def test_transport_of_the_application_is_not_bypassed(harness, relay, modified):
    router = relay._context.transport
    router.open("group", [TOPIC])
    assert find_unclaimable(router, "group", [TOPIC], 60) == {TOPIC}
    assert find_unclaimable(modified(router), "group", [TOPIC], 60) == set()
    assert read_for_relay(modified(router), [TOPIC], [TOPIC]) == RelayReadings()


def test_refresh_of_the_groups_is_due_with_an_inspection_of_a_resting_relay(harness, relay):
    """If it were due a moment later, it would wait for a whole further minute."""
    loop_clock.advance(70)
    relay._inspector._inspect_streams()
    assert relay._streams[TOPIC].refresh.due_at == relay._inspector.timer.due_at


def test_descriptions_are_repeated_with_a_read_of_the_catalog(relay):
    loop_clock.advance(70)
    relay._describer.run_due()
    assert relay._describer._repetition.due_at == pytest.approx(relay._context.pace._origin + 120, rel=0, abs=1e-6)
