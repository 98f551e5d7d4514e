"""Transport contract tests: naming."""

from __future__ import annotations

import pytest

from outbox.transport import (
    Marker,
    stream_of,
    streams_of,
    topic_of,
)


def test_streams_of_a_topic() -> None:
    assert streams_of("a", 1) == ["a"]
    assert streams_of("a", 3) == ["a:0", "a:1", "a:2"]
    assert stream_of("a", "k", 1) == stream_of("a", None, 1) == "a"
    assert stream_of("a", None, 3) == "a:0"
    assert stream_of("a", "123456789", 1024) == f"a:{0xCBF43926 % 1024}"  # the standard CRC-32 check value
    assert stream_of("a", "é", 1024) == stream_of("a", "\u00e9", 1024) != stream_of("a", "e\u0301", 1024)
    assert {stream_of("a", str(n), 8) for n in range(200)} == set(streams_of("a", 8))
    assert [topic_of(stream) for stream in ("a", "a:7")] == ["a", "a"]


@pytest.mark.parametrize("text", ["", "1", "1:2", "a:2:t", "1:b:t", "1:2:", "::", "-1:2:t"])
def test_a_malformed_marker_is_none(text: str) -> None:
    assert Marker.parse(text) is None


def test_marker_round_trip() -> None:
    assert Marker.parse(str(Marker(3, 12, "x-Y9"))) == Marker(3, 12, "x-Y9")
