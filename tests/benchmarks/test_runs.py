"""Benchmarks in small: what they say is so. Other libraries are not installed here."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

from benchmarks import behaviour, consumer, growth, jobs, latency, outboxes, report
from benchmarks.measure import Bench
from benchmarks.peers import wallet
from outbox.embedded import PostgresServer, ValkeyServer


@pytest.mark.long
def test_ours_is_measured_and_what_cannot_be_installed_is_said(
    own_postgres: Callable[..., PostgresServer],
    own_valkey: Callable[..., ValkeyServer],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    absent = jobs.Side("absent", "with_rq", ("--no-index", "no-such-library"), "rq", 1000)
    bench = Bench(own_postgres().url, own_valkey().url, 500)
    jobs.run(bench, (jobs.OURS, absent))
    ours, other = bench.turns
    assert (ours.events, ours.note, ours.role) == (300, "", "")
    assert 0 < ours.seconds < 60
    assert ours.rate == 300 / ours.seconds
    assert min(ours.postgres_cpu, ours.process_cpu) > 0, ours
    assert (other.events, other.rate) == (0, 0.0)
    assert other.note.startswith("cannot be installed: ERROR: No matching distribution found for no-such-library")


@pytest.mark.long
def test_outboxes_are_drained_consumed_and_timed(
    own_postgres: Callable[..., PostgresServer],
    own_valkey: Callable[..., ValkeyServer],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    absent = outboxes.Library("with_rq", ("--no-index", "no-such-library"))
    events = {"draining": 3000, "consuming": 3000, "latency": 100}
    sides = (outboxes.Side("ours", outboxes.OURS, events), outboxes.Side("absent", absent, events))
    bench = Bench(own_postgres().url, own_valkey().url)
    outboxes.run(bench, sides)
    turns = {turn.what: turn for turn in bench.turns}
    for task in ("draining", "consuming", "latency"):
        assert turns[f"{task}: absent"].note.startswith("cannot be installed")
        assert turns[f"{task}: ours"].note == ""
    # Those that were there at the first look do not count; the relay may have published all in one batch.
    assert 0 < turns["consuming: ours"].events < 3000
    assert 0 < turns["latency: ours"].details["p50_ms"] <= turns["latency: ours"].details["p99_ms"] < 10_000


@pytest.mark.long
def test_consumer_groups_have_their_own_baselines(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> None:
    bench = Bench(own_postgres().url, own_valkey().url, 500)
    consumer.run(bench)
    turns = {turn.what: turn for turn in bench.turns}
    sides = {side["what"]: side for side in report.summary([bench.turns, bench.turns])}
    for group, name in (("ORM handler", "worker"), ("1 ms network delay", "worker, Execute")):
        ratio = turns[f"{group}: {name}"].rate / turns[f"{group}: by hand"].rate
        assert sides[f"{group}: {name}"]["ratio"]["median"] == pytest.approx(ratio, rel=0.01)
    assert sides["1 ms network delay: by hand"]["round_trip_ms"] >= 1
    name = "application beside a backlog: by hand"
    assert 0 < sides[name]["p50_ms"] <= sides[name]["p99_ms"]
    assert sides[name]["total_deadlocks"] == 0
    assert sides[name]["total_transfers"] == 2 * turns[name].details["total_transfers"]


def test_what_is_lost_or_done_twice_is_said_though_the_sum_is_right(empty_database_url: str) -> None:
    with psycopg.connect(empty_database_url, autocommit=True) as db:
        wallet.make(db)
        for wallet_id, amount, _ in wallet.jobs(1500):
            db.execute(wallet.CREDIT, (amount, wallet_id))
        assert wallet.wrong(db, 1500) == ""
        db.execute("UPDATE wallet SET balance = balance - 5000 WHERE id IN ('wallet-7', 'wallet-600')")
        assert wallet.wrong(db, 1500) == "2 lost"
        db.execute("UPDATE wallet SET balance = balance + 10000 WHERE id = 'wallet-8'")
        assert wallet.wrong(db, 1500) == "2 lost, 2 done twice"


@pytest.mark.long
@pytest.mark.parametrize(
    "row", ["Relay killed after publishing", "Consumer killed after its COMMIT", "Redis restarts empty"]
)
def test_ours_behaves_as_the_table_says(
    empty_database_url: str, own_valkey: Callable[..., ValkeyServer], row: str
) -> None:
    said = json.loads(behaviour.RESULTS.read_text())["libraries"]["outbox-consumer"]["cells"][row]
    found = behaviour.tried(behaviour.OURS, row, empty_database_url, own_valkey())
    assert {"text": found.text, "good": found.good} == said


@pytest.mark.long
def test_every_event_is_timed_from_its_commit_to_its_effect(
    own_postgres: Callable[..., PostgresServer],
    own_valkey: Callable[..., ValkeyServer],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, seconds in {"_SECONDS": 1.0, "_IDLE_SECONDS": 0.5}.items():
        monkeypatch.setattr(latency, name, seconds)
    bench = Bench(own_postgres(settings=latency.POSTGRES_SETTINGS).url, own_valkey().url)
    latency.run(bench)
    idle, *paced = bench.turns
    assert idle.details["valkey_commands_per_second"] > 0
    assert [turn.events > 0 for turn in paced] == [True] * 3
    for turn in paced:
        assert 0 < turn.details["p50_ms"] <= turn.details["p95_ms"] <= turn.details["p99_ms"]


@pytest.mark.long
def test_what_was_stopped_goes_on(tmp_path: Path) -> None:
    file = tmp_path / "results.json"

    def measured(*more: str) -> list[float]:
        options = ["limits", "--events", "200", "--json", str(file), *more]
        subprocess.run([sys.executable, "-m", "benchmarks", *options], check=True, capture_output=True, text=True)
        sides = json.loads(file.read_text())["suites"]["limits"]["sides"]
        return next(side["events_per_second"]["rounds"] for side in sides if side["what"].startswith("SELECT 1"))

    first = measured("--rounds", "1")
    both = measured("--rounds", "2", "--resume")
    assert (len(both), both[:1]) == (2, first)
    assert measured("--rounds", "2", "--resume") == both
    with pytest.raises(subprocess.CalledProcessError) as refused:
        measured("--resume", "--full")
    assert "with other --events or --full" in refused.value.stderr


@pytest.mark.long
def test_growth_is_measured_in_pairs(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> None:
    bench = Bench(own_postgres().url, own_valkey().url, 200)
    growth.run(bench)
    assert all(turn.rate for turn in bench.turns)
    pairs = zip(bench.turns[::2], bench.turns[1::2], strict=True)
    assert {(little.role, much.role) for little, much in pairs} == {("baseline", "")}
