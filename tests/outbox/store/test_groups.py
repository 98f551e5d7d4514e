"""Stored group progress and pauses."""

from __future__ import annotations

from outbox.store import Group, Store
from tests.support.relay_harness import TOPIC, RelayHarness


def test_pause_restarts_only_when_its_reason_changes(harness: RelayHarness) -> None:
    """Saving the same reason again keeps the start time."""
    store, db = Store(), harness.db
    store.pauses.save(db, {"full": "length", "fuller": "length", "well": "memory"})
    db.execute("UPDATE public.outbox_pause SET since = since - interval '1 hour'")
    store.pauses.save(db, {"full": "length", "fuller": "memory", "well": None})
    assert {name: (pause.reason, pause.seconds >= 3600) for name, pause in store.pauses.all(db).items()} == {
        "full": ("length", True),
        "fuller": ("memory", False),
    }


def test_idle_group_is_refreshed_once_per_minute(harness: RelayHarness) -> None:
    store, db, group = Store(), harness.db, [Group(TOPIC, "wallet", 5)]
    seen = "SELECT seen_at > now() - interval '1 hour', acked_at > now() - interval '1 hour' FROM public.outbox_group"
    store.groups.save(db, group)
    for ago, again in (("50 seconds", False), ("70 seconds", True)):
        db.execute("UPDATE public.outbox_group SET acked_at = 'epoch', seen_at = now() - %s::interval", (ago,))
        before = harness.one("SELECT seen_at FROM public.outbox_group")
        store.groups.save(db, group)
        assert (harness.one("SELECT seen_at FROM public.outbox_group") > before) == again
        assert db.execute(seen).fetchall() == [(True, False)]
