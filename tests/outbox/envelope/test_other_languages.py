"""docs/reference/wire.md is sufficient for a client that does not use this library."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
import redis
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent

from outbox import Event, record
from tests.outbox.envelope.envelopes import entry, received
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/reference/wire.md").read_text()
DEFAULTS = dict(re.findall(r"^\| `(\w+)` \|[^|]*\| `([^`]+)`", PAGE, re.MULTILINE))


@pytest.mark.parametrize(
    "more", [{}, {"key": 7, "version": 2, "source": "/shop", "headers": {"traceparent": "00-1", "a" * 40: "b"}}]
)
def test_entry_with_documented_defaults_is_a_cloudevent(more: dict[str, Any]) -> None:
    made = Event(topic="t", type="payment.received", payload={"amount": 50}, **more)
    fields = DEFAULTS | {name.decode(): value.decode() for name, value in entry(made).items()}
    read = JSONFormat().read(CloudEvent, json.dumps(fields | {"data": json.loads(fields["data"])}))
    assert (read.get_id(), read.get_subject(), read.get_data()) == (str(made.id), made.key, made.payload)
    assert read.get_source() == (made.source or "/outbox")
    assert received(made).source == made.source


@pytest.mark.long
def test_documented_commands_recover_from_data_loss(
    outbox_database_url: str, outbox_redis_url: str, outbox_key_prefix: str, outbox_run: Callable[..., Counter[str]]
) -> None:
    key = f"{outbox_key_prefix}{{payments}}"

    def run(command: str, entry_id: str = "") -> Any:
        (documented,) = re.findall(rf"`({command} [^`]+)`", PAGE)
        return client.execute_command(*documented.replace("{payments}", key).replace("ENTRY-ID", entry_id).split())

    made = Event(topic="payments", type="payment.received", payload={})
    with psycopg.connect(outbox_database_url) as connection:
        record(connection, made)
    with redis.Redis.from_url(outbox_redis_url, decode_responses=True, protocol=2) as client:
        run("XGROUP")
        outbox_run()
        client.delete(*client.keys(f"{outbox_key_prefix}*"))
        with pytest.raises(redis.ResponseError, match="NOGROUP"):
            run("XREADGROUP")
        run("XGROUP")
        outbox_run()
        ((_, ((entry_id, fields),)),) = run("XREADGROUP")
        assert fields["id"] == str(made.id)
        assert run("XACK", entry_id) == 1
