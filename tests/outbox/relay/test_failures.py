"""Isolation, logging and recovery of failing streams."""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from outbox.embedded import ValkeyServer
from outbox.errors import StreamUnusable
from outbox.telemetry import Measurement, StreamBehind, StreamFailed
from outbox.transport import StreamTransport
from tests.outbox.relay.groups import eager_relay
from tests.support.relay_harness import RelayHarness, drain
from tests.support.waiting import eventually


@pytest.mark.long
def test_wrong_key_type_does_not_block_other_streams(harness: RelayHarness) -> None:
    seen: list[Measurement] = []
    relay = harness.relay(observer=seen.append, check_seconds=60)
    harness.redis.set(harness.key("bad"), "x")
    for _ in range(3):
        harness.write(2, topic="bad")
        harness.write(2, topic="good")
        assert relay.run_once().behind == 1
    assert harness.ids("good") == harness.outbox("good")
    assert harness.redis.get(harness.key("bad")) == b"x"
    assert {m.stream for m in seen if isinstance(m, StreamFailed)} == {"bad"}
    harness.redis.delete(harness.key("bad"))
    relay._context.marker_check.trigger()
    drain(relay)
    assert harness.ids("bad") == harness.outbox("bad")
    assert any(isinstance(m, StreamBehind) and m.stream == "bad" for m in seen)


@pytest.mark.long
def test_oversized_event_does_not_block_other_streams(
    database_url: str, own_valkey: Callable[..., ValkeyServer], caplog: pytest.LogCaptureFixture
) -> None:
    size = 2**20  # the minimum proto-max-bulk-len and the Writer's maximum payload
    with RelayHarness(database_url, own_valkey(settings={"proto-max-bulk-len": str(size)}).url) as harness:
        relay = harness.relay(check_seconds=0.02)
        huge = {"topic": "huge", "payload": "x" * (size - 2)}
        others = [harness.write(topic="before"), harness.write(**huge), harness.write(topic="later")]
        drain(relay)
        following = harness.write(topic="huge")
        drain(relay)
        assert [harness.ids(topic) for topic in ("before", "huge", "later")] == [others[0], [], others[2]]
        assert others[1][0] in caplog.text
        assert relay._failures.codes == {"huge": "TooLarge"}
        harness.db.execute("DELETE FROM public.outbox WHERE event_id = %s", others[1])
        eventually(lambda: relay.run_once() and harness.ids("huge") == following)
        together = harness.write(3, topic="huge", payload="x" * (size * 3 // 5))
        drain(relay)
        assert harness.ids("huge") == following + together
        assert not relay._failures.codes


def test_stream_failure_is_logged_once_per_error_code(harness: RelayHarness, caplog: pytest.LogCaptureFixture) -> None:
    relay = harness.relay()
    for code in ("WRONGTYPE", "WRONGTYPE", "NOPERM", "NOPERM"):
        relay._failures.record("accounts", StreamUnusable(f"logged {code}", code))
    logged = [record.getMessage().partition("logged ")[2] for record in caplog.records]
    assert logged == ["WRONGTYPE", "NOPERM"]


@pytest.mark.long
def test_stream_with_exhausted_ids_recovers_after_deletion(
    harness: RelayHarness, caplog: pytest.LogCaptureFixture
) -> None:
    relay, ids = eager_relay(harness), harness.write(20)
    relay()
    assert len(harness.consume()) == 20
    relay()
    harness.redis.xadd(harness.key(), {"by": "external"}, id="18446744073709551615-18446744073709551615")
    ids += harness.write(5)
    harness.write(5, topic="other")
    assert relay().behind == 1
    assert harness.length("other") == 5
    assert {r.action for r in caplog.records if r.levelno >= logging.WARNING} == {"stream_failed"}  # type: ignore[attr-defined]
    assert "DEL" in caplog.text
    harness.redis.delete(harness.key())
    relay()
    assert harness.consume() == Counter(dict.fromkeys(ids, 1))


@pytest.mark.long
def test_health_recovers_when_idle_streams_are_fixed_or_removed(harness: RelayHarness) -> None:
    """Idle streams have no successful publish that would clear the failure."""
    harness.db.execute(
        "INSERT INTO public.outbox_group (stream, name, acked) VALUES ('fixed', 'a', 0), ('gone', 'a', 0)"
    )
    for stream in ("fixed", "gone"):
        harness.redis.set(harness.key(stream), "no stream")
    relay = harness.relay(trim_seconds=0.01)

    def why() -> str:
        return relay.heartbeats["relay"].check("relay", standstill_seconds=60).why

    running = threading.Thread(target=relay.run)
    running.start()
    try:
        eventually(lambda: "gone: WRONGTYPE" in why() and "fixed: WRONGTYPE" in why())
        harness.redis.delete(harness.key("fixed"))
        eventually(lambda: "gone: WRONGTYPE" in why() and "fixed" not in why())
        harness.db.execute("DELETE FROM public.outbox_group WHERE stream = 'gone'")
        eventually(lambda: not why())
    finally:
        relay.stop()
        running.join()


@pytest.mark.long
def test_health_recovers_when_inspection_succeeds(harness: RelayHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    refuses, inspect = threading.Event(), StreamTransport.inspect

    def inspected(*arguments: Any, **options: Any) -> Any:
        if refuses.is_set():
            raise StreamUnusable("Redis: no permission", "NOPERM")
        return inspect(*arguments, **options)

    monkeypatch.setattr(StreamTransport, "inspect", inspected)
    harness.write(1)
    relay = harness.relay(trim_seconds=0.01)
    running = threading.Thread(target=relay.run)
    running.start()
    try:
        eventually(lambda: harness.length() == 1)
        refuses.set()
        eventually(lambda: "NOPERM" in relay.heartbeats["relay"].check("relay", standstill_seconds=60).why)
        refuses.clear()
        eventually(lambda: not relay.heartbeats["relay"].check("relay", standstill_seconds=60).why)
    finally:
        relay.stop()
        running.join()
