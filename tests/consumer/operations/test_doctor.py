"""`consumer doctor`: findings about real servers."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import pytest

from consumer import Consumer, Order
from consumer.ledger import Ledger
from consumer.operations import doctor
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox.doctor import Finding
from outbox.embedded import PostgresServer, ValkeyServer
from outbox.errors import SettingsError
from outbox.postgres import schema
from tests.support import forkserver
from tests.support.relay_harness import ROOT, TABLES, TOPIC, RelayHarness, drain, ledger
from tests.support.waiting import eventually


@pytest.fixture
def database_template(_outbox_template: str) -> str:
    """Without partitions, because some of these tests watch their creation."""
    return _outbox_template


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[RelayHarness]:
    with RelayHarness(database_url, redis_url, prefix) as created:
        created.db.execute(TABLES)
        yield created


def settings(harness: RelayHarness, **options: Any) -> ConsumerSettings:
    given = {"database_url": harness.database_url, "redis_url": harness.redis_url, "key_prefix": harness.prefix}
    return ConsumerSettings(**(given | {"block_seconds": 0.01} | options))


def named(findings: list[Finding], code: str) -> list[Finding]:
    return [finding for finding in findings if finding.code == code]


def check(harness: RelayHarness, code: str, **options: Any) -> Finding:
    (found,) = named(examine(ledger, settings(harness, **options)), code)
    assert found.level == "ok" or found.do
    return found


def consume(harness: RelayHarness, **options: Any) -> None:
    worker = Worker(ledger, settings(harness, **options))
    worker.run_once()
    worker.close()


@pytest.mark.long
def test_a_healthy_installation_has_no_warnings(
    own_postgres: Callable[..., PostgresServer], own_valkey: Callable[..., ValkeyServer]
) -> None:
    database, server = (
        own_postgres(settings={"fsync": "on"}),
        own_valkey(settings={"maxmemory": "1gb", "appendonly": "yes"}),
    )
    for branch in ("outbox", "consumer"):
        schema.upgrade(database.url, branch)  # type: ignore[arg-type]
    with RelayHarness(database.url, server.url) as harness:
        harness.db.execute(TABLES)
        environment = os.environ | {"DATABASE_URL": database.url, "REDIS_URL": server.url}

        def run(*arguments: str) -> subprocess.CompletedProcess[str]:
            command = [sys.executable, "-m", "consumer", "doctor", "tests.support.relay_harness:ledger", *arguments]
            return forkserver.run(command, env=environment, cwd=ROOT, capture_output=True, text=True, timeout=60)

        done = run("--json", "--strict")
        assert done.returncode == 3, "nothing has run yet"
        warnings = [found["code"] for found in json.loads(done.stdout) if found["level"] == "warning"]
        assert warnings == ["ledger-partitions", "group-missing", "relay-missing"]
        harness.write(2)
        drain(harness.relay())
        consume(harness)
        findings = examine(ledger, settings(harness))
        assert [finding for finding in findings if finding.level != "ok"] == []
        done = run("--strict")
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.splitlines()[-1].startswith(f"0 errors, 0 warnings, {len(findings)} ok")
        harness.db.execute("DROP TABLE public.consumer_schema_version CASCADE")
        done = run()
        assert done.returncode == 1
        assert "FAIL  schema-revision" in done.stdout
        assert "consumer migrate" in done.stdout


def test_unavailable_servers_are_findings() -> None:
    unavailable = ConsumerSettings(database_url="postgresql://u@127.0.0.1:1/x", redis_url="redis://127.0.0.1:1/0")
    found = [(finding.code, finding.level) for finding in examine(ledger, unavailable)]
    assert found == [("database-unavailable", "error"), ("redis-unavailable", "error")]


@pytest.mark.long
def test_missing_database_privileges_are_reported(harness: RelayHarness) -> None:
    role, info = f"r{harness.prefix[:-1]}", harness.db.info
    url = f"postgresql://{role}@{info.host}:{info.port}/{info.dbname}"
    harness.db.execute(f"CREATE ROLE {role} LOGIN")
    try:
        found = check(harness, "database-rights", database_url=url)
        wanted = [f"{right} on {table}" for table, some in doctor.CONSUMING.items() for right in some.split(", ")]
        assert found.level == "error"
        assert sorted(re.findall(r"[A-Z]+ on \w+", found.what)) == sorted(wanted)
        for table, privileges in doctor.CONSUMING.items():
            harness.db.execute(f"GRANT {privileges} ON public.{table} TO {role}")
        assert check(harness, "database-rights", database_url=url).level == "ok"
        assert check(harness, "partition-rights", database_url=url).level == "warning"
        assert check(harness, "upkeep-rights", database_url=url).level == "warning"
        harness.db.execute(f"GRANT INSERT ON public.effects TO {role}")
        harness.write(2)
        harness.write(1, type="limited", key="B")
        harness.redis.xadd(harness.key(), {"id": "nonsense"})
        drain(harness.relay())
        consume(harness, database_url=url)
        assert harness.one("SELECT count(*) FROM public.processed_messages") == 3, "these privileges suffice"
        assert check(harness, "dead-letters", database_url=url).what.startswith("1 deliveries")
        for table, privileges in doctor.MAINTENANCE.items():
            harness.db.execute(f"GRANT {privileges} ON public.{table} TO {role}")
        assert check(harness, "upkeep-rights", database_url=url).level == "ok"
        found = check(harness, "upkeep-rights", database_url=url, dead_letter_retention_days=30)
        assert found.level == "warning"
        assert {"UPDATE on dead_letters", "DELETE on dead_letters"} == set(re.findall(r"\w+ on \w+", found.what))
        harness.db.execute(f"GRANT UPDATE, DELETE ON public.dead_letters TO {role}")
        assert check(harness, "upkeep-rights", database_url=url, dead_letter_retention_days=30).level == "ok"
        with harness.connect(autocommit=True) as connection:
            connection.execute(f"SET ROLE {role}")
            some, later = Ledger(ledger.name), datetime.now(UTC) + timedelta(days=1)
            assert some.cleanup.delete_expired(connection, later, 10) > 0, "these privileges suffice"
            assert some.cleanup.delete_dead_letters(connection, later, 0, 10) == 1
    finally:
        harness.db.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


@pytest.mark.long
def test_missing_ledger_partitions_are_reported(harness: RelayHarness) -> None:
    assert check(harness, "ledger-partitions").level == "warning"
    consume(harness)
    assert check(harness, "ledger-partitions").level == "ok"
    assert check(harness, "ledger-partitions", ledger_partition_days=365).level == "warning"


@pytest.mark.long
def test_the_consumer_that_determines_retention_is_reported(harness: RelayHarness) -> None:
    assert "not started" in check(harness, "ledger-keeps").what
    consume(harness, ledger_retention_days=40)
    assert check(harness, "ledger-keeps").what.endswith("40 days")
    harness.db.execute("UPDATE public.consumer_retention SET outbox_since = now() - interval '50 days'")
    found = check(harness, "ledger-keeps")
    assert found.level == "ok"
    assert re.search("51 days.*40 days.*consumer ledger", found.what)
    assert f"topic {TOPIC}" in found.what
    harness.db.execute("UPDATE public.consumer_retention SET seen_at = now() - interval '3 days'")
    found = check(harness, "ledger-keeps")
    assert (found.level, "3 days ago" in found.what) == ("warning", True)
    assert re.search("outbox drop-group ledger.*consumer forget ledger", found.do)


@pytest.mark.long
def test_an_operators_pause_is_reported_with_its_time(harness: RelayHarness) -> None:
    assert check(harness, "operator-pause").level == "ok"
    harness.db.execute("INSERT INTO public.consumer_pauses VALUES ('ledger', '2020-01-02 06:04:05+03')")
    found = check(harness, "operator-pause")
    assert (found.level, "2020-01-02T03:04:05Z" in found.what) == ("warning", True)


@pytest.mark.long
def test_dead_letters_are_counted_by_reason(harness: RelayHarness) -> None:
    assert check(harness, "dead-letters").level == "ok"
    harness.db.execute(
        "INSERT INTO public.dead_letters (consumer, stream, stream_id, reason, error, fields) "
        "SELECT c, 's', i::text, CASE WHEN i < 3 THEN 'bad' ELSE 'worse' END, '', '{}' "
        "FROM generate_series(1, 3) i, unnest(ARRAY[%s, 'another']) c",
        (ledger.name,),
    )
    found = check(harness, "dead-letters")
    assert found.level == "warning"
    assert re.match("3 .*2 bad, 1 worse", found.what)
    assert found.do.endswith("consumer dead list ledger.")
    assert check(harness, "paused").level == "ok"
    assert check(harness, "paused", dead_letter_limit=4).level == "ok"
    assert check(harness, "paused", dead_letter_limit=0).level == "ok"
    found = check(harness, "paused", dead_letter_limit=3, dead_letter_window_seconds=60)
    assert found.level == "warning"
    assert re.search("3 .*60 s", found.what)


@pytest.mark.long
def test_many_old_or_overdue_waiting_events_cause_a_warning(harness: RelayHarness) -> None:
    assert check(harness, "waiting-events").level == "ok"

    def wait(number: int, reason: str = "failed", failed: int = 0, due: int = -60) -> Finding:
        """Insert events that first failed `failed` minutes ago and were due `due` minutes ago."""
        harness.db.execute("TRUNCATE public.message_failures")
        harness.db.execute(
            "INSERT INTO public.message_failures (consumer, stream, stream_id, topic, fields, reason, give_up_at, "
            "first_failed_at, next_attempt_at) "
            "SELECT c, 's', i::text, 's', '{}', %(reason)s, CASE WHEN %(reason)s <> 'failed' THEN now() END, "
            "now() - make_interval(mins => %(failed)s), now() - make_interval(mins => %(due)s) "
            "FROM generate_series(1, %(number)s) i, unnest(ARRAY['ledger', 'another']) c",
            {"number": number, "reason": reason, "failed": failed, "due": due},
        )
        return check(harness, "waiting-events")

    few = wait(3)
    assert (few.level, "3 retrying" in few.what) == ("ok", True)
    assert wait(999).level == "ok"
    many = wait(1000, "gap")
    assert many.level == "warning"
    assert "1,000 missing_version" in many.what
    assert "consumer waiting ledger" in many.do
    assert wait(1, failed=59).level == "ok"
    old = wait(1, failed=180)
    assert (old.level, "3 h" in old.what) == ("warning", True)
    assert wait(1, due=4).level == "ok"
    overdue = wait(1, due=6)
    assert (overdue.level, "6 min" in overdue.what) == ("warning", True)


@pytest.mark.long
def test_groups_lanes_and_retention_are_checked_against_the_stream(harness: RelayHarness) -> None:
    assert check(harness, "group-missing").level == "warning"
    assert check(harness, "relay-missing").level == "warning"
    harness.write(1)
    drain(harness.relay(retention_seconds=3 * 86_400))
    assert check(harness, "group-missing").level == "warning"
    assert check(harness, "lanes").level == "ok"
    found = check(harness, "retention", ledger_retention_days=4)
    assert found.level == "ok"
    assert re.search(f"{TOPIC}.*3 days.*OUTBOX_RETENTION_SECONDS", found.what)
    assert "4 days" in found.what
    assert check(harness, "retention", ledger_retention_days=3).level == "error"
    harness.transport().leave([TOPIC], 3 * 86_400, None, 2 * 86_400)
    found = check(harness, "retention", ledger_retention_days=5)
    assert (found.level, bool(re.search("2 days.*OUTBOX_STREAM_KEEP_SECONDS", found.what))) == ("error", True)
    assert "6 days" in found.do
    assert check(harness, "retention", ledger_retention_days=6).level == "ok"
    harness.transport().leave([TOPIC], 3 * 86_400, None, 60)
    with pytest.raises(SettingsError, match="CONSUMER_LEDGER_RETENTION_DAYS.*3"):
        consume(harness, ledger_retention_days=3)
    consume(harness)
    assert check(harness, "groups").level == "ok"
    found = check(harness, "lanes", lanes={TOPIC: 4})
    assert found.level == "error"
    assert re.search("1 lane.*OUTBOX_LANES.*4", found.what)
    harness.redis.set(harness.key(), "x")
    assert check(harness, "stream-unusable").level == "error"


@pytest.mark.long
def test_queue_of_another_consumer_is_an_error(harness: RelayHarness) -> None:
    def levels(name: str) -> dict[str, str]:
        findings = examine(Consumer(name, queues=["mail"]), settings(harness))
        return {each.code: each.level for each in findings if each.code.startswith(("group", "stream"))}

    assert levels("mailer") == {"group-missing": "warning"}
    with doctor.open_transport(settings(harness)) as router:
        router.lists.open("mailer", ["queue/mail"])
    assert levels("mailer") == {"groups": "ok"}
    assert levels("billing") == {"stream-unusable": "error"}


@pytest.mark.long
def test_lane_count_is_checked_when_the_first_lane_is_empty(harness: RelayHarness) -> None:
    harness.write(1, key="A")
    drain(harness.relay(lanes={TOPIC: 3}))
    assert not harness.redis.exists(harness.key(f"{TOPIC}:0")), "the first lane is still empty"
    assert check(harness, "lanes", lanes={TOPIC: 3}).level == "ok"
    harness.write(1, key=None)
    drain(harness.relay(lanes={TOPIC: 3}))
    assert check(harness, "lanes").level == "error"
    assert check(harness, "lanes", lanes={TOPIC: 3}).level == "ok"
    assert len(named(examine(ledger, settings(harness, lanes={TOPIC: 3})), "group-missing")) == 3


@pytest.mark.long
def test_missing_redis_permissions_are_reported(harness: RelayHarness, own_valkey: Callable[..., ValkeyServer]) -> None:
    server = own_valkey()
    with RelayHarness(harness.database_url, server.url) as restricted:
        privileges = (
            "~*",
            "+eval",
            "+evalsha",
            "+xgroup",
            "+xack",
            "+xreadgroup",
            "+xpending",
            "+xclaim",
            "+xrange",
            "+hmget",
        )
        restricted.redis.execute_command("ACL", "SETUSER", "app", "on", ">pw", *privileges)
        restricted.redis_url = server.url.replace("redis://", "redis://app:pw@")
        assert check(restricted, "redis-rights").level == "warning", "checkpoints and backfills are denied"
        assert check(restricted, "redis-info").level == "warning"
        restricted.write(1)
        drain(restricted.relay(redis_url=server.url))
        consume(restricted)
        assert restricted.redis.xpending(restricted.key(), ledger.name)["pending"] == 0, "these privileges suffice"
        restricted.redis.execute_command("ACL", "SETUSER", "app", "+hget", "+hgetall", "+hset", "+hdel")
        assert check(restricted, "redis-rights").level == "ok"
        restricted.redis.execute_command("ACL", "SETUSER", "app", "-xack")
        found = check(restricted, "redis-rights")
        assert found.level == "error"
        assert re.search(f"XACK .*{TOPIC}, {TOPIC}:@ledger", found.what)
        restricted.redis.execute_command("ACL", "SETUSER", "app", "resetkeys", f"~{{{TOPIC}}}*", "+xack")
        assert f"{TOPIC}:@ledger" in check(restricted, "redis-rights").what, "key patterns are checked too"
        found = check(restricted, "redis-rights", lanes={TOPIC: 8})
        assert f"{TOPIC}:0, {TOPIC}:1, {TOPIC}:2 and 6 more" in found.what


@pytest.mark.long
def test_a_short_idle_transaction_timeout_causes_a_warning(harness: RelayHarness) -> None:
    assert check(harness, "idle-limit").level == "ok"

    def limited(milliseconds: int) -> Finding:
        option = quote(f"-c idle_in_transaction_session_timeout={milliseconds}")
        url = f"{harness.database_url}{'&' if '?' in harness.database_url else '?'}options={option}"
        return check(harness, "idle-limit", database_url=url, claim_seconds=60)

    found = limited(5000)
    assert (found.level, "5 s" in found.what) == ("warning", True)
    assert limited(120_000).level == "ok"


@pytest.mark.parametrize("keeps", [True, False], ids=["renames", "shares names"])
def test_prepared_statements_shared_by_a_pooler_are_an_error(harness: RelayHarness, keeps: bool) -> None:
    """A pooler that supports prepared statements renames them. `tests/faults/test_pooler.py` uses a real one."""
    pooler = SimpleNamespace(
        execute=harness.db.execute,
        info=SimpleNamespace(backend_pid=harness.db.info.backend_pid + 1),
        transaction=harness.db.transaction,
        pgconn=SimpleNamespace(prepare=lambda name, statement: keeps or harness.db.pgconn.prepare(name, statement)),
    )
    for threshold, level in ((None, "ok"), (5, "ok" if keeps else "error")):
        findings = doctor._prepared(pooler, settings(harness, prepare_threshold=threshold))  # type: ignore[arg-type]
        assert [found.level for found in findings] == [level]
    assert harness.one("SELECT count(*) FROM pg_prepared_statements WHERE starts_with(name, 'outbox_')") == 0


@pytest.mark.long
def test_handler_without_an_order_is_reported_once_its_events_have_versions(harness: RelayHarness) -> None:
    consumer = Consumer("ledger", topics=[TOPIC])
    consumer.on("credited")(lambda event: None)

    def levels(**options: Any) -> list[str]:
        return [each.level for each in named(examine(consumer, settings(harness), **options), "handler-order")]

    harness.write(1, version=None)
    harness.write(1, type="other")
    drain(harness.relay())
    assert levels() == ["ok"]
    harness.write(1)
    drain(harness.relay())
    assert levels() == ["error"]
    assert levels(is_starting=True) == []
    with closing(Worker(consumer, settings(harness))) as worker:
        eventually(lambda: worker.run_once() is None or harness.one("SELECT count(*) FROM message_failures") == 2)
    harness.redis.xtrim(harness.key(), maxlen=0, approximate=False)
    assert levels() == ["error"]


@pytest.mark.long
def test_unstated_across_types_is_reported(harness: RelayHarness) -> None:
    consumer = Consumer("ledger", topics=[TOPIC])
    for type in ("saved", "deleted"):
        consumer.on(type, order=Order.LATEST)(lambda event: None)
    [finding] = named(examine(consumer, settings(harness)), "across-types")
    assert finding.level == "error"
    assert "'saved', 'deleted'" in finding.what
