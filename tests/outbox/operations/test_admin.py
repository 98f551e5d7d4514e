"""Dropping consumer groups."""

from __future__ import annotations

import json
import re
from collections.abc import Callable

import pytest

from outbox.embedded import ValkeyServer
from outbox.errors import SettingsError, TransportError
from outbox.operations.admin import drop_group
from tests.outbox.operations.status import GROUP, command, publish_and_persist
from tests.support.relay_harness import TOPIC, RelayHarness


@pytest.mark.long
def test_missing_group_is_reported_until_dropped(harness: RelayHarness) -> None:
    transport = harness.transport()
    for name in (GROUP, "dead"):
        transport.open(name, [TOPIC])
    harness.write(5)
    publish_and_persist(harness)
    transport.ack(GROUP, transport.read(GROUP, "one", [TOPIC], 10, 0.01))
    harness.redis.xgroup_destroy(harness.key(), "dead")
    publish_and_persist(harness)
    shown = command(harness, "status")
    assert shown.exit_code == 0, shown.stderr
    assert re.search(r"group dead: 5 not acknowledged \(oldest .*\), \? undelivered", shown.stdout)
    assert "NOT IN REDIS" in shown.stdout
    asked = command(harness, "drop-group", "dead")
    assert asked.exit_code != 0, "confirmation is required"
    dropped = command(harness, "drop-group", "dead", "--yes")
    assert dropped.exit_code == 0
    assert re.search(f"dead.*{TOPIC}", dropped.stdout)
    figures = json.loads(command(harness, "status", "--json").stdout)
    assert [group["name"] for group in figures["streams"][0]["groups"]] == [GROUP]
    assert command(harness, "drop-group", "dead", "--yes").exit_code == 1
    with pytest.raises(SettingsError, match="'dead'"):
        drop_group(harness.settings(), "dead")


@pytest.mark.long
def test_drops_a_group_that_exists_only_in_redis(harness: RelayHarness) -> None:
    """A new group, or one with an invalid name, is not persisted but still blocks trimming."""
    harness.write(5)
    publish_and_persist(harness)
    for name in ("new", "odd\nname"):
        harness.transport().open(name, [TOPIC])
        assert f"group {name if name.isprintable() else repr(name)}: 5 not" in command(harness, "status").stdout
        assert drop_group(harness.settings(), name) == [TOPIC]
    assert harness.transport().inspect(TOPIC).groups == []


@pytest.mark.long
def test_dropping_an_active_group_requires_force(harness: RelayHarness) -> None:
    """Its consumer would recreate the group and miss the unacknowledged events."""
    transport = harness.transport()
    transport.open(GROUP, [TOPIC])
    harness.write(5)
    publish_and_persist(harness)
    transport.read(GROUP, "one", [TOPIC], 2, 0.01)
    with pytest.raises(SettingsError, match="'wallet'.*accounts.*--force"):
        drop_group(harness.settings(), GROUP)
    refused = command(harness, "drop-group", GROUP, "--yes")
    assert (refused.exit_code, refused.stdout) == (1, "")
    harness.db.execute("DELETE FROM public.outbox_stream")  # as retention does where a topic is idle
    with pytest.raises(SettingsError, match="--force"):
        drop_group(harness.settings(), GROUP)
    assert [group.name for group in transport.inspect(TOPIC).groups] == [GROUP]
    assert command(harness, "drop-group", GROUP, "--yes", "--force").exit_code == 0
    assert transport.inspect(TOPIC).groups == []


@pytest.mark.long
def test_group_stays_registered_if_redis_denies_the_drop(
    database_url: str, own_valkey: Callable[..., ValkeyServer]
) -> None:
    with RelayHarness(database_url, own_valkey().url) as harness:
        harness.transport().open(GROUP, [TOPIC])
        harness.write(5)
        publish_and_persist(harness)
        harness.redis.execute_command("ACL", "SETUSER", "few", "on", ">x", "~*", "+@all", "-xgroup|destroy")
        few = harness.redis_url.replace("redis://", "redis://few:x@")
        with pytest.raises(TransportError, match="no permissions|can't run this command"):  # 7.0 has the latter
            drop_group(harness.settings(redis_url=few), GROUP)
        assert harness.one("SELECT count(*) FROM public.outbox_group") == 1
        assert drop_group(harness.settings(), GROUP) == [TOPIC]
