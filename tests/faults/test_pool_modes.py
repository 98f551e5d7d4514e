"""Session pooling, and the detection of PgBouncer's pool mode."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

import psycopg
import pytest

from outbox import doctor as outbox_doctor
from outbox.store import is_session_pooled
from tests.support.bouncer import Bouncer
from tests.support.relay_harness import RelayHarness

pytestmark = pytest.mark.long


def test_session_pooling_is_supported(
    harness: RelayHarness, own_bouncer: Callable[..., Bouncer], postgres_url: str, database_url: str
) -> None:
    harness.database_url = own_bouncer(postgres_url, pool_mode="session").through(database_url)
    harness.write(3)
    with closing(harness.relay()) as relay:
        relay.run_once()
        assert harness.length() == 3
    (found,) = (found for found in outbox_doctor.examine(harness.settings()) if found.code == "database-pooler")
    assert (found.level, "in session mode" in found.what) == ("ok", True)


@pytest.mark.parametrize("mode", ["session", "transaction"])
def test_doctor_detects_the_pool_mode(
    harness: RelayHarness,
    own_bouncer: Callable[..., Bouncer],
    postgres_url: str,
    database_url: str,
    mode: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def reported_modes(pool_size: int, **settings: str) -> set[str]:
        pooler = own_bouncer(postgres_url, pool_mode=mode, pool_size=pool_size, **settings)
        harness.database_url = pooler.through(database_url)
        with psycopg.connect(harness.database_url, prepare_threshold=None, autocommit=True) as busy:
            if pool_size > 1:  # leave idle server connections in the pool
                with psycopg.connect(harness.database_url, prepare_threshold=None) as other:
                    busy.execute("SELECT 1"), other.execute("SELECT 1")
                busy.close()
            (found,) = (f.what for f in outbox_doctor.examine(harness.settings()) if f.code == "database-pooler")
        return set(re.findall("session|transaction", found))

    assert reported_modes(3) == {mode}
    assert reported_modes(3, server_round_robin="1") == {mode}
    if mode == "session":  # the second connection never gets a session
        monkeypatch.setattr("outbox.doctor.examination._POOLER_SECONDS", 0.2)
    assert reported_modes(1) == {mode, "transaction"}, "there is no second session to compare"


def test_pool_mode_is_detected_despite_a_concurrent_client(
    own_bouncer: Callable[..., Bouncer], database_url: str
) -> None:
    """The client can take the probe's previous session, which makes transaction mode resemble session mode."""
    bouncer = own_bouncer(database_url)
    with ExitStack() as stack:
        options: dict[str, Any] = {"autocommit": True, "prepare_threshold": None}
        one, other, busy = (
            stack.enter_context(psycopg.connect(bouncer.through(database_url), **options)) for _ in range(3)
        )
        stopping = threading.Event()

        def run_queries() -> None:
            while not stopping.is_set():
                busy.execute("SELECT 1")

        thread = threading.Thread(target=run_queries)
        thread.start()
        try:
            assert [number for number in range(200) if is_session_pooled(one, other)] == []
        finally:
            stopping.set()
            thread.join()
