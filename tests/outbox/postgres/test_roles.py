"""The roles that `outbox roles` and `consumer roles` print: each can do its work, and nothing else."""

from __future__ import annotations

import re
import secrets
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest
from psycopg import sql
from sqlalchemy import create_engine
from typer.testing import CliRunner

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.operations import doctor as consumer_doctor
from consumer.settings import ConsumerSettings
from consumer.worker import Worker
from outbox import Job, doctor, record
from outbox.cli import app
from outbox.doctor import Finding
from outbox.embedded import PostgresServer, postgres_servers
from outbox.metrics import Metrics
from outbox.postgres import schema
from outbox.store import Store
from tests.support.partitions import age, relay
from tests.support.relay_harness import ROOT, TABLES, TOPIC, RelayHarness, clerk, drain, ledger

KINDS = ("writer", "relay", "consumer", "operator", "monitor")


class Office(RelayHarness):
    """A bench whose people and processes have roles of their own: two of each kind, since roles are shared."""

    def __init__(self, *where: str) -> None:
        super().__init__(*where)
        self.name = f"r{secrets.token_hex(4)}"
        self.db.execute(TABLES)
        self.db.execute("CREATE TABLE public.wallet (id text)")
        self.make_roles()
        for kind in KINDS:
            for number in (1, 2):
                who = f"{self.name}_{kind}{number}"
                self.db.execute(f"CREATE ROLE {who} LOGIN PASSWORD '{self.name}' IN ROLE {self.name}_{kind}")
        self.db.execute(f"GRANT INSERT ON public.effects TO {self.name}_consumer")

    def make_roles(self) -> None:
        for command in (app, consumer_app):
            made = CliRunner().invoke(command, ["roles", "--prefix", self.name])
            assert made.exit_code == 0, made.output
            self.db.execute(made.stdout)

    def url(self, who: str) -> str:
        """The database's address for ``relay1``, …"""
        parts = urlsplit(self.database_url)
        return parts._replace(netloc=f"{self.name}_{who}:{self.name}@{parts.hostname}:{parts.port}").geturl()

    def may(self, who: str, statement: str) -> bool:
        """Whether the role may do this; nothing of it stays."""
        with psycopg.connect(self.url(who)) as connection:
            try:
                connection.execute(statement)
            except psycopg.errors.InsufficientPrivilege:
                return False
            finally:
                connection.rollback()
        return True

    def run(self, who: str, command: Any, *arguments: str) -> int:
        """The exit code of a command of that person's; what it says is shown where a test fails."""
        environment = {"DATABASE_URL": self.url(who), "REDIS_URL": self.redis_url, "OUTBOX_KEY_PREFIX": self.prefix}
        ended = CliRunner().invoke(command, arguments, env=environment)
        print(who, *arguments, ended.output, ended.exception)
        return ended.exit_code

    def leave(self) -> None:
        names = ", ".join(f"{self.name}_{kind}{number}" for kind in KINDS for number in ("1", "2", ""))
        self.db.execute(f"REASSIGN OWNED BY {names} TO CURRENT_USER; DROP OWNED BY {names}; DROP ROLE {names}")


@pytest.fixture
def office(database_url: str, redis_url: str, prefix: str) -> Iterator[Office]:
    with Office(database_url, redis_url, prefix) as made:
        try:
            yield made
        finally:
            made.leave()


def not_well(findings: list[Finding]) -> dict[str, str]:
    """What is about rights, or keeps others from being looked at."""
    return {found.code: found.what for found in findings
            if found.level != "ok" and found.code in RIGHTS | {"database-unavailable", "schema-revision"}}  # fmt: skip


RIGHTS = {"database-rights", "upkeep-rights", "partition-rights", "foreign-partitions", "sessions-hidden"}


def test_each_does_its_work_and_the_doctors_miss_nothing(office: Office) -> None:
    with psycopg.connect(office.url("writer1")) as connection:
        ids = office.write(20, connection)
    engine = create_engine(office.url("writer2").replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as alchemy:
        record(alchemy, event := office.event())
    engine.dispose()
    with psycopg.connect(office.url("writer2")) as connection:
        (other,) = connection.execute("SELECT public.outbox_record(%s, 'credited', '{}', 'A', 99)", (TOPIC,)).fetchone()
    assert drain(office.relay(database_url=office.url("relay1"))).published == 22
    consume(office, "consumer1")
    assert office.effects() == Counter([*ids, str(event.id), str(other)])
    assert not_well(doctor.examine(office.settings(database_url=office.url("relay1")))) == {}
    for settings in (office.settings(database_url=office.url("relay1")), consumer_settings(office, "consumer1")):
        shown = Metrics(settings).render()[0]
        assert b'outbox_server_up{server="postgresql"} 1.0' in shown
        assert (b'outbox_dead_letters{consumer="ledger"' in shown) == isinstance(settings, ConsumerSettings)
    found = consumer_doctor.examine(ledger, consumer_settings(office, "consumer1", dead_letter_retention_days=30))
    assert set(not_well(found)) == {"sessions-hidden"}, "handlers do not see others' statements"


def consumer_settings(office: Office, who: str, **options: Any) -> ConsumerSettings:
    return ConsumerSettings(
        database_url=office.url(who),
        redis_url=office.redis_url,
        key_prefix=office.prefix,
        block_seconds=0.01,
        **options,
    )


def consume(office: Office, who: str, consumer: Consumer = ledger) -> None:
    worker = Worker(consumer, consumer_settings(office, who))
    try:
        while worker.run_once():
            pass
    finally:
        worker.close()


def test_a_house_that_lets_nobody_call_any_function(office: Office) -> None:
    """It takes that right from everybody after each migration, say: events are recorded, and partitions made."""
    office.db.execute("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC")
    with psycopg.connect(office.url("writer1")) as connection:
        office.write(1, connection)
    assert drain(office.relay(database_url=office.url("relay1"), partition_rows=1000)).published == 1
    assert office.one("SELECT to_regclass('public.outbox_0_1000') IS NOT NULL")


def test_partitions_made_by_one_are_everybodys(office: Office) -> None:
    """They belong to the role, whoever has made them: the other one drops them, and writers and readers see no difference."""
    office.write(1)
    relay(office, database_url=office.url("relay1"))
    office.fill(1500)
    relay(office, database_url=office.url("relay1"))
    made = partitions(office, "outbox")
    assert made.keys() > {"outbox_0_1000", "outbox_1000_2000"}
    assert set(made.values()) == {f"{office.name}_relay"}
    with psycopg.connect(office.url("writer1")) as connection:
        office.write(1, connection)
    assert office.run("monitor1", app, "status") == 0
    age(office)
    relay(office, database_url=office.url("relay2"))
    assert "outbox_0_1000" not in partitions(office, "outbox")
    assert not_well(doctor.examine(office.settings(database_url=office.url("relay2")))) == {}
    consume(office, "consumer1")
    assert set(partitions(office, "processed_messages").values()) == {f"{office.name}_consumer"}


def partitions(office: Office, table: str) -> dict[str, str]:
    """Names and owners."""
    return dict(
        office.db.execute(
            "SELECT c.relname, c.relowner::regrole::text FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid "
            "WHERE inhparent = to_regclass(%s)", (f"public.{table}",),
        ).fetchall()
    )  # fmt: skip


#: What a role is not to do, by what it would be good for.
REFUSED = {
    "writer": {
        "read events": "SELECT data FROM public.outbox",
        "change events": "UPDATE public.outbox SET data = ''",
        "delete events": "DELETE FROM public.outbox",
        "pretend to be of another transaction": "INSERT INTO public.outbox (event_id, topic, type, data, xid) "
        "VALUES (gen_random_uuid(), 'a', 'a', '', '99999999')",
        "take a position": "INSERT INTO public.outbox (event_id, topic, type, data, position) OVERRIDING SYSTEM VALUE "
        "VALUES (gen_random_uuid(), 'a', 'a', '', 99999999)",
        "seal": "SELECT FROM public.outbox_batch",
        "read dead letters": "SELECT FROM public.dead_letters",
        "make tables": "CREATE TABLE public.mine ()",
    },
    "relay": {
        "read business tables": "SELECT FROM public.wallet",
        "write business tables": "INSERT INTO public.wallet VALUES ('a')",
        "read the ledger": "SELECT FROM public.processed_messages",
        "read dead letters": "SELECT FROM public.dead_letters",
    },
    "consumer": {
        "read the outbox": "SELECT data FROM public.outbox",
        "record": "INSERT INTO public.outbox (event_id, topic, type, data) VALUES (gen_random_uuid(), 'a', 'a', '')",
        "seal": "DELETE FROM public.outbox_batch",
        "touch what nobody gave it": "SELECT FROM public.wallet",
    },
    "operator": {
        "read business tables": "SELECT FROM public.wallet",
        "delete events": "DELETE FROM public.outbox",
        "change events": "UPDATE public.outbox SET data = ''",
        "drop the ledger": "DROP TABLE public.processed_messages",
    },
    "monitor": {
        "read business tables": "SELECT FROM public.wallet",
        "discard": "DELETE FROM public.dead_letters",
        "acknowledge": "UPDATE public.outbox_group SET acked = 0",
        "forget": "DELETE FROM public.processed_messages",
        "record": "INSERT INTO public.outbox (event_id, topic, type, data) VALUES (gen_random_uuid(), 'a', 'a', '')",
    },
}  # fmt: skip


def test_nobody_does_what_is_not_his(office: Office) -> None:
    if office.db.info.server_version < 150_000:  # as docs/operations/roles.md says
        office.db.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    for kind, wishes in REFUSED.items():
        assert [what for what, statement in wishes.items() if office.may(f"{kind}1", statement)] == [], kind
    office.db.execute(f"GRANT {office.name}_writer TO {office.name}_consumer1")
    assert office.may("consumer1", REFUSED["consumer"]["record"]), "a consumer that records gets both"
    assert not office.may("consumer1", REFUSED["consumer"]["read the outbox"])
    office.db.execute(f"GRANT ALL ON public.outbox_batch TO {office.name}_monitor")
    assert office.may("monitor1", "DELETE FROM public.outbox_batch")
    office.make_roles()
    assert not office.may("monitor1", "DELETE FROM public.outbox_batch"), "run again, it takes what is too much"


def test_people_look_and_put_in_order(office: Office) -> None:
    first, *_ = office.write(3)
    with office.connect() as connection:
        record(
            connection, later := Job(queue=TOPIC, type="credited", payload=1, run_at=datetime(2100, 1, 1, tzinfo=UTC))
        )
    office.redis.xadd(office.key(), {"id": "nonsense"})
    publisher = office.relay()
    drain(publisher)
    consume(office, "consumer1")
    consume(office, "consumer1", clerk)
    drain(publisher)
    looks = [
        (app, "status"), (app, "queues"), (app, "trace", first), (consumer_app, "status", ledger.name), (consumer_app, "dead", "list", ledger.name),
        (consumer_app, "dead", "show", ledger.name, "1"), (consumer_app, "waiting", ledger.name),
        (consumer_app, "reconcile", "tests.support.relay_harness:ledger", "--grace=0"),
    ]  # fmt: skip
    acts = [
        (app, "new-epoch", "--yes"),
        (consumer_app, "dead", "requeue", ledger.name, "--all", "--yes"),
        (consumer_app, "dead", "discard", ledger.name, "--all", "--yes"),
        (consumer_app, "jobs", "cancel", ledger.name, str(later.id)),
        (app, "replay", "--yes"), (app, "drop-group", ledger.name, "--yes", "--force"),
    ]  # fmt: skip
    for who in ("monitor1", "operator1"):
        assert [look[1:] for look in looks if office.run(who, *look) != 0] == []
    assert [act[1:] for act in acts[:4] if office.run("monitor1", *act) == 0] == []
    assert [act[1:] for act in acts if office.run("operator1", *act) != 0] == []


@pytest.mark.parametrize("version", sorted(postgres_servers()))  # roles have other rules from 16 on
def test_the_owner_of_the_database_makes_them_and_migrates_on(
    version: str, own_postgres: Callable[..., PostgresServer]
) -> None:
    """No superuser: as it is with servers that others run. In a schema whose name wants quotes."""
    server = own_postgres(binaries=postgres_servers()[version])
    with psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE dba LOGIN CREATEROLE")
        admin.execute("CREATE DATABASE shop OWNER dba")
    url = urlsplit(server.url)._replace(netloc=f"dba@{urlsplit(server.url).netloc.rpartition('@')[2]}", path="/shop")
    name = "My $do$ shop"
    schema.upgrade(url.geturl(), "outbox", schema=name)
    schema.upgrade(url.geturl(), "consumer", schema=name)
    notices: list[str | None] = []
    with psycopg.connect(url.geturl(), autocommit=True) as dba:
        dba.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        for command in (app, consumer_app) * 2:
            dba.execute(CliRunner().invoke(command, ["roles", "--schema", name]).stdout)
        told = [notice for notice in notices if notice and "only a superuser grants" in notice]
        assert len(told) == (0 if dba.info.server_version < 160000 else 10)
        table = sql.Identifier(name, "outbox")
        dba.execute(sql.SQL("ALTER TABLE {} ADD COLUMN later text").format(table))
        page = (ROOT / "docs/operations/roles.md").read_text()
        (logins,) = re.findall(r"```sql\n(.*?)```", page, re.DOTALL)
        dba.execute(logins)
    with psycopg.connect(url._replace(netloc=url.netloc.replace("dba@", "relay@")).geturl()) as relay:
        relay.autocommit = True
        assert Store(name).make_partitions(relay, 1000, 1) == 2
        assert relay.execute(
            "SELECT DISTINCT relowner::regrole::text FROM pg_class WHERE relname LIKE 'outbox\\_%0'"
        ).fetchall() == [("outbox_relay",)]


@pytest.mark.parametrize("prefix", ["a b", 'a"; DROP TABLE x; --', "pg_mine", "Outbox", "", "a" * 60])
def test_o_94_prefixes_that_are_no_plain_names_are_refused(prefix: str) -> None:
    made = CliRunner().invoke(app, ["roles", "--prefix", prefix])
    assert made.exit_code != 0
    assert made.stdout == ""
