"""Run the deploying guide on imitations of the providers, and the procedures of docs/operations/hosted-services.md."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from outbox import doctor
from outbox.settings import RelaySettings
from tests.docs import providers
from tests.docs.providers import Host
from tests.docs.test_deploying_page import EXPORT, assert_service_delivers, commands, processes, write_application
from tests.support import ledger_retention
from tests.support.catalog import existing_partitions
from tests.support.probing import refusing_port
from tests.support.relay_harness import RelayHarness
from tests.support.snippets import ROOT, shown
from tests.support.terminal import run
from tests.support.tls import certificates as certificates

PAGE = "docs/operations/hosted-services.md"
Provider = Callable[[Host], str]
#: The guide says that these warnings end once the services have run.
FIRST_RUN = {"ledger-partitions", "group-missing", "relay-missing"}
#: These warnings depend on the plan, or on the role's privileges, at any provider.
GENERAL = {"redis-aof", "redis-memory"}


@pytest.fixture
def host(own_postgres, own_valkey, own_bouncer, certificates: Path) -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(stack, own_postgres, own_valkey, own_bouncer, certificates)


def case(database: Provider, redis: Provider, *warnings: str, mark: pytest.MarkDecorator = pytest.mark.extended):
    return pytest.param(database, redis, set(warnings), marks=mark, id=f"{database.__name__}-{redis.__name__}")


@pytest.mark.parametrize(
    ("database", "redis", "expected"),
    [
        case(providers.neon, providers.redis_cloud_cluster_api, mark=pytest.mark.long),
        case(providers.heroku_postgres, providers.heroku_key_value_store, mark=pytest.mark.long),
        case(providers.aurora, providers.elasticache_serverless, "database-functions"),
        case(providers.rds_proxy, providers.elasticache, "redis-eviction"),
        case(providers.supabase, providers.redis_cloud),
    ],
)
def test_procfile_delivers_an_event_and_a_task(
    host: Host, tmp_path: Path, database: Provider, redis: Provider, expected: set[str]
) -> None:
    write_application(tmp_path)
    (tmp_path / "platform.env").write_text(f"DATABASE_URL='{database(host)}'\nREDIS_URL='{redis(host)}'\n")
    profile = shown(PAGE, "heroku") if database is providers.heroku_postgres else ""
    run(f"set -a; . ./platform.env\n{profile}\nenv | grep _URL= > shop.env", tmp_path)
    procfile = processes("procfile")
    run(EXPORT + procfile["release"], tmp_path, forked=True)
    report = run(EXPORT + commands("doctor"), tmp_path, forked=True)
    warnings = set(re.findall(r"^warn +([\w-]+):", report, re.MULTILINE))
    assert warnings - GENERAL == FIRST_RUN | expected
    assert_service_delivers(tmp_path, procfile["worker"])
    assert ("connection-limit" in (tmp_path / "worker.log").read_text()) == (database is providers.heroku_postgres)


@pytest.mark.long
def test_unverified_redis_certificate_gets_advice_about_tls(host: Host) -> None:
    def advice(url: str) -> list[str]:
        settings = RelaySettings(database_url=f"postgresql://127.0.0.1:{refusing_port()}/d", redis_url=url)
        return [finding.do for finding in doctor.examine(settings) if finding.code == "redis-unavailable"]

    url = providers.heroku_key_value_store(host)
    (untrusted,) = advice(url)
    assert ("ssl_ca_certs" in untrusted, "ssl_cert_reqs=none" in untrusted) == (True, True)
    assert advice(f"{url}?ssl_cert_reqs=none") == []
    (refused,) = advice(f"rediss://127.0.0.1:{refusing_port()}")
    assert "ssl_" not in refused


def partitions(site: RelayHarness) -> list[set[str]]:
    return [set(existing_partitions(site.db, "public", table)) for table in ("outbox", "processed_messages")]


def deliver_later(site: RelayHarness, ledger_partitions: int) -> None:
    """Let 100 days and 2,000 positions pass, then deliver an event with a new relay and worker."""
    ledger_retention.age(site, 100)
    site.db.execute("SELECT setval(s, nextval(s) + 2000) FROM pg_get_serial_sequence('outbox', 'position') AS s")
    (event_id,) = site.write(1)
    ledger_retention.relay(site, partition_rows=1000, partitions_ahead=1)
    assert ledger_retention.consume(site, ledger_partitions_ahead=ledger_partitions)[event_id] == 1


@pytest.mark.long
def test_locks_suspend_partition_changes_but_not_delivery(database_url: str, redis_url: str, prefix: str) -> None:
    with RelayHarness(database_url, redis_url, prefix) as site, site.connect(autocommit=True) as operator:
        site.make_tables()
        deliver_later(site, ledger_partitions=1)
        ledger_retention.create_partition(site, 400, 393)
        before = partitions(site)
        operator.execute(textwrap.dedent(shown(PAGE, "suspend")).encode())
        for _ in range(3):  # the ledger expires only after the outbox
            deliver_later(site, ledger_partitions=3)
        assert partitions(site) == before
        assert site.one("SELECT count(*) FROM outbox_default") > 0
        operator.execute("SELECT pg_advisory_unlock_all()")  # closing would release them asynchronously
        for _ in range(3):
            deliver_later(site, ledger_partitions=3)
        for old, new in zip(before, partitions(site), strict=True):
            assert new - old, "partitions are created again"
            assert old - new, "partitions are dropped again"


def test_findings_exist() -> None:
    reference = (ROOT / "docs/reference/doctor.md").read_text()
    codes = re.findall(r"`((?:redis|database)-[a-z]+)`", (ROOT / PAGE).read_text())
    assert codes
    assert [code for code in codes if f"### {code}\n" not in reference] == []
