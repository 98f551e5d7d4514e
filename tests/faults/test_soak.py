"""Short soak tests and representative sabotages. ``make soak`` and ``make sabotage`` run the full versions."""

from __future__ import annotations

import re

import pytest

from outbox.embedded import postgres_servers, redis_servers
from tests.faults import sabotage
from tests.faults.soak.__main__ import options, slices
from tests.faults.soak.broken import BrokenConsumer, BrokenRelay, Sabotaged
from tests.faults.soak.network import Fault
from tests.faults.soak.run import BEFORE_BARRIER, KINDS, LOST_COMMITS, Soak
from tests.proof.sabotage import SABOTAGES


class OnCluster(Soak):
    """All cluster faults and a sample of the others."""

    def faults(self) -> dict[str, Fault]:
        all_of_them = super().faults()
        some = ("relays killed", "consumers killed", "flushes", "external deletions", "poolers killed")
        return {name: all_of_them[name] for name in some} | self.servers.own_faults()


@pytest.mark.long
@pytest.mark.xdist_group("soak")  # each soak runs eight processes
@pytest.mark.timeout(300)
def test_every_invariant_holds_under_every_fault() -> None:
    with Soak(seed=1) as soak:
        tally = soak.run(1, max_pause_seconds=0.1, writer_threads=3)
        assert tally["events"] > 500
        assert [name for name in soak.faults() if not tally[name]] == []


@pytest.mark.long
@pytest.mark.xdist_group("soak")
@pytest.mark.timeout(300)
def test_every_invariant_holds_on_a_cluster() -> None:
    with OnCluster(seed=1, kind="cluster", pooled=True) as soak:
        tally = soak.run(10, max_pause_seconds=0.1)
        assert tally["events"] > 500
        assert [name for name in soak.faults() if not tally[name]] == []


class BarrierCrashes(Sabotaged):
    with_faults = (BEFORE_BARRIER,)


@pytest.mark.long
@pytest.mark.xdist_group("soak")
def test_commits_lost_before_a_barrier_run_again() -> None:
    with BarrierCrashes(pooled=True) as soak:
        assert soak.run(1)[LOST_COMMITS] > 0


def test_one_hour_covers_every_configuration_in_repeatable_slices() -> None:
    hour = list(slices(options(["3600"]), seed=1))
    assert len(hour) == 12
    assert {part.kind for part in hour} == {*KINDS}
    assert {(part.server, part.bouncer) for part in hour} == {
        (name, pooled) for name in redis_servers() for pooled in (0, 1)
    }
    assert {part.postgres for part in hour} == {*postgres_servers()}
    for part in hour:
        found = re.fullmatch(r'make soak SECONDS=300 ARGS="(.*)"', str(part))
        assert found
        given = options(["300", *found[1].split()])
        assert list(slices(given, given.seed)) == [part]


@pytest.mark.parametrize("name", sabotage.RELAYS | sabotage.CONSUMERS)
def test_sabotage_applies_and_is_part_of_the_full_run(name: str) -> None:
    with sabotage.patches:
        sabotage.apply(name)
    assert name in SABOTAGES


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "name", "fault"),
    [(BrokenConsumer, "forgets-duplicates", "flushes"), (BrokenRelay, "publishes-backwards", "scripts flushed")],
)
def test_soak_detects_sabotage(kind: type[Sabotaged], name: str, fault: str) -> None:
    broken = type(kind.__name__, (kind,), {"sabotages": (name,), "with_faults": (fault,)})
    with broken(seed=5) as soak:
        with pytest.raises(AssertionError, match=SABOTAGES[name].violation):
            soak.run(3, max_pause_seconds=0.5)
        assert [process.poll() for process in (*soak.relays, *soak.consumers)] == [None] * 4, "a process exited"
        with soak.database.connect() as db:
            row = db.execute("SELECT count(*) FROM public.processed_messages").fetchone()
        assert row is not None
        assert row[0] > 100, "the sabotaged processes made no progress"
