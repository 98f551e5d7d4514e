"""A short soak, and that it complains about what is broken on purpose. Longer ones: ``make soak SECONDS=600``."""

from __future__ import annotations

import re

import pytest

from outbox.embedded import postgres_servers, redis_servers
from tests.faults.soak.__main__ import options, slices
from tests.faults.soak.broken import BrokenConsumer, BrokenRelay, Sabotaged
from tests.faults.soak.run import BEFORE_BARRIER, KINDS, LOST_COMMITS, Soak
from tests.faults.soak.servers import Fault

pytestmark = pytest.mark.long


class OnCluster(Soak):
    """What is special about a cluster, and a little of the rest."""

    def faults(self) -> dict[str, Fault]:
        all_of_them = super().faults()
        some = ("relays killed", "consumers killed", "flushes", "strangers' deletions", "poolers killed")
        return {name: all_of_them[name] for name in some} | self.servers.own_faults()


@pytest.mark.xdist_group("soak")  # each has eight processes
@pytest.mark.timeout(300)
def test_every_invariant_holds_under_every_fault() -> None:
    with Soak(seed=1) as soak:
        tally = soak.run(15, most_pause_seconds=0.1)
        assert tally["events"] > 500
        assert [name for name in soak.faults() if not tally[name]] == [], "each fault came once at least"


@pytest.mark.xdist_group("soak")  # each has eight processes
@pytest.mark.timeout(300)
def test_every_invariant_holds_on_a_cluster() -> None:
    with OnCluster(seed=1, kind="cluster", pooled=True) as soak:
        tally = soak.run(15, most_pause_seconds=0.1)
        assert tally["events"] > 500
        assert [name for name in soak.faults() if not tally[name]] == [], "each fault came once at least"


class BarrierCrashes(Sabotaged):
    with_faults = (BEFORE_BARRIER,)


@pytest.mark.xdist_group("soak")
@pytest.mark.parametrize("pooled", [False, True])
def test_commits_lost_before_a_barrier_run_again(pooled: bool) -> None:
    with BarrierCrashes(pooled=pooled) as soak:
        assert soak.run(3)[LOST_COMMITS] > 0


def test_an_hour_has_everything_and_each_slice_can_be_repeated() -> None:
    hour = list(slices(options(["3600"]), seed=1))
    assert len(hour) == 12
    assert {turn.kind for turn in hour} == {*KINDS}
    assert {(turn.server, turn.bouncer) for turn in hour} == {
        (name, pooled) for name in redis_servers() for pooled in (0, 1)
    }
    assert {turn.postgres for turn in hour} == {*postgres_servers()}
    for turn in hour:
        found = re.fullmatch(r'make soak SECONDS=300 ARGS="(.*)"', str(turn))
        assert found
        given = options(["300", *found[1].split()])
        assert list(slices(given, given.seed)) == [turn]


LOSSES = ("flushes", "streams deleted")


@pytest.mark.parametrize(
    ("kind", "with_faults", "patience_seconds", "complaints"),
    [
        (BrokenConsumer, ("consumers killed",), 6, {"acknowledges-first": "events are in the ledger"}),
        (BrokenConsumer, (BEFORE_BARRIER,), 6, {"skips-row-check": "events are in the ledger"}),
        (BrokenConsumer, LOSSES, 60, {"forgets-duplicates": "repeated: ", "applies-versions-again": "outdated: "}),
        (
            BrokenConsumer, ("consumers paused",), 60,
            {
                "forgets-versions": "outdated: ",
                "reads-then-writes": "[1-9][0-9]* consumers' accounts",
            },
        ),
        (BrokenRelay, LOSSES, 6, {"polls-by-last-position": "events are in the ledger"}),
        (
            BrokenRelay, ("relays paused", "entries deleted unread"), 6,
            {
                "publishes-backwards": "disordered: ",
                "trusts-strangers": "undelivered: ",
            },
        ),
    ],
)  # fmt: skip
def test_the_soak_complains_about_sabotage(
    kind: type[Sabotaged], with_faults: tuple[str, ...], patience_seconds: float, complaints: dict[str, str]
) -> None:
    broken = type(kind.__name__, (kind,), {"whats": tuple(complaints), "with_faults": with_faults})
    with broken(seed=5) as soak:
        soak.patience_seconds = patience_seconds  # what is lost never comes; what is late does
        with pytest.raises(AssertionError) as raised:
            soak.run(5, most_pause_seconds=0.5)
        for complaint in complaints.values():
            assert re.search(complaint, str(raised.value))
        assert [process.poll() for process in (*soak.relays, *soak.consumers)] == [None] * 4, "nobody just stopped"
        with soak.database.connect() as db:
            row = db.execute("SELECT count(*) FROM public.processed_messages").fetchone()
        assert row is not None
        assert row[0] > 100, "the broken ones did their work"
