"""The roles from `outbox roles` and `consumer roles` have exactly the privileges they need."""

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

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.ledger.schedules import Schedules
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
from tests.outbox.postgres.partitions import age, relay
from tests.support import cached_cli
from tests.support.relay_harness import ROOT, TABLES, TOPIC, RelayHarness, clerk, drain, ledger

KINDS = ("writer", "relay", "consumer", "operator", "monitor")


class RoleEnvironment(RelayHarness):
    """A test environment with two login users per role."""

    def __init__(self, *where: str) -> None:
        super().__init__(*where)
        self.name = f"r{secrets.token_hex(4)}"
        self.db.execute(TABLES)
        self.db.execute("CREATE TABLE public.wallet (id text)")
        self.make_roles()
        for kind in KINDS:
            for number in (1, 2):
                login = f"{self.name}_{kind}{number}"
                self.db.execute(f"CREATE ROLE {login} LOGIN PASSWORD '{self.name}' IN ROLE {self.name}_{kind}")
        self.db.execute(f"GRANT INSERT ON public.effects TO {self.name}_consumer")

    def make_roles(self) -> None:
        for command in (app, consumer_app):
            made = cached_cli.invoke(command, ["roles", "--prefix", self.name])
            assert made.exit_code == 0, made.output
            self.db.execute(made.stdout)

    def url(self, login: str) -> str:
        """Return the database URL for a user such as ``relay1``."""
        parts = urlsplit(self.database_url)
        return parts._replace(netloc=f"{self.name}_{login}:{self.name}@{parts.hostname}:{parts.port}").geturl()

    def may(self, login: str, statement: str) -> bool:
        """Return whether the role may execute the statement, and roll it back."""
        with psycopg.connect(self.url(login)) as connection:
            try:
                connection.execute(statement)
            except psycopg.errors.InsufficientPrivilege:
                return False
            finally:
                connection.rollback()
        return True

    def run(self, login: str, command: Any, *arguments: str) -> int:
        """Run a command as a user and return its exit code. Output is shown on failure."""
        environment = {"DATABASE_URL": self.url(login), "REDIS_URL": self.redis_url, "OUTBOX_KEY_PREFIX": self.prefix}
        ended = cached_cli.invoke(command, arguments, env=environment)
        print(login, *arguments, ended.output, ended.exception)
        return ended.exit_code

    def leave(self) -> None:
        names = ", ".join(f"{self.name}_{kind}{number}" for kind in KINDS for number in ("1", "2", ""))
        self.db.execute(f"REASSIGN OWNED BY {names} TO CURRENT_USER; DROP OWNED BY {names}; DROP ROLE {names}")


@pytest.fixture
def role_env(database_url: str, redis_url: str, prefix: str) -> Iterator[RoleEnvironment]:
    with RoleEnvironment(database_url, redis_url, prefix) as made:
        try:
            yield made
        finally:
            made.leave()


def privilege_findings(findings: list[Finding]) -> dict[str, str]:
    """Return the findings that concern privileges or prevent other checks."""
    return {found.code: found.what for found in findings
            if found.level != "ok" and found.code in RIGHTS | {"database-unavailable", "schema-revision"}}  # fmt: skip


RIGHTS = {
    "database-rights",
    "upkeep-rights",
    "delay-rights",
    "partition-rights",
    "foreign-partitions",
    "roles-shared",
    "roles-statistics",
}


@pytest.mark.long
def test_roles_have_sufficient_privileges(role_env: RoleEnvironment) -> None:
    with psycopg.connect(role_env.url("writer1")) as connection:
        ids = role_env.write(20, connection)
    engine = create_engine(role_env.url("writer2").replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as alchemy:
        record(alchemy, event := role_env.event())
    engine.dispose()
    with psycopg.connect(role_env.url("writer2")) as connection:
        (other,) = connection.execute("SELECT public.outbox_record(%s, 'credited', '{}', 'A', 99)", (TOPIC,)).fetchone()
    assert drain(role_env.relay(database_url=role_env.url("relay1"))).published == 22
    consume(role_env, "consumer1")
    assert role_env.effects() == Counter([*ids, str(event.id), str(other)])
    assert privilege_findings(doctor.examine(role_env.settings(database_url=role_env.url("relay1")))) == {}
    for settings in (role_env.settings(database_url=role_env.url("relay1")), consumer_settings(role_env, "consumer1")):
        shown = Metrics(settings).render()[0]
        assert b'outbox_server_up{server="postgresql"} 1.0' in shown
        assert (b'outbox_dead_letters{consumer="ledger"' in shown) == isinstance(settings, ConsumerSettings)
    found = consumer_doctor.examine(ledger, consumer_settings(role_env, "consumer1", dead_letter_retention_days=30))
    assert privilege_findings(found) == {}


def consumer_settings(role_env: RoleEnvironment, login: str, **options: Any) -> ConsumerSettings:
    return ConsumerSettings(
        database_url=role_env.url(login),
        redis_url=role_env.redis_url,
        key_prefix=role_env.prefix,
        block_seconds=0.01,
        **options,
    )


def consume(role_env: RoleEnvironment, login: str, consumer: Consumer = ledger) -> None:
    worker = Worker(consumer, consumer_settings(role_env, login))
    try:
        while worker.run_once():
            pass
    finally:
        worker.close()


@pytest.mark.long
def test_roles_work_without_public_execute(role_env: RoleEnvironment) -> None:
    """Recording and partition creation work when EXECUTE is revoked from PUBLIC."""
    role_env.db.execute("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC")
    with psycopg.connect(role_env.url("writer1")) as connection:
        role_env.write(1, connection)
    assert drain(role_env.relay(database_url=role_env.url("relay1"), partition_rows=1000)).published == 1
    assert role_env.one("SELECT to_regclass('public.outbox_0_1000') IS NOT NULL")


@pytest.mark.long
def test_partitions_are_owned_by_the_shared_role(role_env: RoleEnvironment) -> None:
    """The role owns the partitions, so any member can drop them. Readers and writers are unaffected."""
    role_env.write(1)
    relay(role_env, database_url=role_env.url("relay1"))
    role_env.fill(1500)
    relay(role_env, database_url=role_env.url("relay1"))
    made = partitions(role_env, "outbox")
    assert made.keys() > {"outbox_0_1000", "outbox_1000_2000"}
    assert set(made.values()) == {f"{role_env.name}_relay"}
    with psycopg.connect(role_env.url("writer1")) as connection:
        role_env.write(1, connection)
    assert role_env.run("monitor1", app, "status") == 0
    age(role_env)
    relay(role_env, database_url=role_env.url("relay2"))
    assert "outbox_0_1000" not in partitions(role_env, "outbox")
    assert privilege_findings(doctor.examine(role_env.settings(database_url=role_env.url("relay2")))) == {}
    consume(role_env, "consumer1")
    assert set(partitions(role_env, "processed_messages").values()) == {f"{role_env.name}_consumer"}


def partitions(role_env: RoleEnvironment, table: str) -> dict[str, str]:
    """Return partition names and owners."""
    return dict(
        role_env.db.execute(
            "SELECT c.relname, c.relowner::regrole::text FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid "
            "WHERE inhparent = to_regclass(%s)", (f"public.{table}",),
        ).fetchall()
    )  # fmt: skip


#: Forbidden statements, by purpose.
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
        "read a table without a grant": "SELECT FROM public.wallet",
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


@pytest.mark.long
def test_roles_have_no_excess_privileges(role_env: RoleEnvironment) -> None:
    if role_env.db.info.server_version < 150_000:  # see docs/operations/roles.md
        role_env.db.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    for kind, forbidden in REFUSED.items():
        assert [what for what, statement in forbidden.items() if role_env.may(f"{kind}1", statement)] == [], kind
    role_env.db.execute(f"GRANT {role_env.name}_writer TO {role_env.name}_consumer1")
    assert role_env.may("consumer1", REFUSED["consumer"]["record"]), "recording requires both roles"
    assert not role_env.may("consumer1", REFUSED["consumer"]["read the outbox"])
    role_env.db.execute(f"GRANT ALL ON public.outbox_batch TO {role_env.name}_monitor")
    assert role_env.may("monitor1", "DELETE FROM public.outbox_batch")
    role_env.make_roles()
    assert not role_env.may("monitor1", "DELETE FROM public.outbox_batch"), "a second run revokes excess privileges"


@pytest.mark.long
def test_monitor_and_operator_can_run_their_commands(role_env: RoleEnvironment) -> None:
    first, *_ = role_env.write(3)
    with role_env.connect() as connection:
        record(
            connection, later := Job(queue=TOPIC, type="credited", payload=1, run_at=datetime(2100, 1, 1, tzinfo=UTC))
        )
    role_env.redis.xadd(role_env.key(), {"id": "nonsense"})
    publisher = role_env.relay()
    drain(publisher)
    consume(role_env, "consumer1")
    consume(role_env, "consumer1", clerk)
    drain(publisher)
    command_lines = [
        (app, "status"),
        (app, "queues"),
        (app, "trace", first),
        (consumer_app, "status", ledger.name),
        (consumer_app, "dead", "list", ledger.name),
        (consumer_app, "dead", "show", ledger.name, "1"),
        (consumer_app, "waiting", ledger.name),
        (consumer_app, "reconcile", "tests.support.relay_harness:ledger"),
    ]
    acts = [
        (app, "new-epoch", "--yes"),
        (consumer_app, "dead", "requeue", ledger.name, "--all", "--yes"),
        (consumer_app, "retry", ledger.name, "--all", "--yes"),
        (consumer_app, "give-up", ledger.name, "--all", "--yes"),
        (consumer_app, "dead", "discard", ledger.name, "--all", "--yes"),
        (consumer_app, "jobs", "cancel", ledger.name, str(later.id)),
        (app, "replay", "--yes"), (app, "drop-group", ledger.name, "--yes", "--force"),
    ]  # fmt: skip
    for login in ("monitor1", "operator1"):
        assert [command_line[1:] for command_line in command_lines if role_env.run(login, *command_line) != 0] == []
    idle = [("retry",), ("give-up",)]  # the monitor cannot requeue, so nothing is waiting
    assert [act[1:2] for act in acts[:6] if role_env.run("monitor1", *act) == 0] == idle
    assert [act[1:] for act in acts if role_env.run("operator1", *act) != 0] == []


@pytest.mark.long
def test_operator_can_run_a_schedule(role_env: RoleEnvironment) -> None:
    with psycopg.connect(role_env.url("operator1"), autocommit=True) as connection:
        assert not Schedules(ledger.name).run_now(connection, "unknown", datetime.now(UTC), None)


@pytest.mark.parametrize("version", sorted(postgres_servers()))  # role rules changed in PostgreSQL 16
@pytest.mark.long
def test_database_owner_can_create_roles_and_still_migrate(
    version: str, own_postgres: Callable[..., PostgresServer]
) -> None:
    """Runs without a superuser, as on managed servers, in a schema whose name needs quoting."""
    server = own_postgres(binaries=postgres_servers()[version])
    with psycopg.connect(server.url, autocommit=True) as admin:
        admin.execute("CREATE ROLE dba LOGIN CREATEROLE")
        admin.execute("CREATE DATABASE shop OWNER dba")
    url = urlsplit(server.url)._replace(netloc=f"dba@{urlsplit(server.url).netloc.rpartition('@')[2]}", path="/shop")
    name = "My $do$ shop"
    schema.upgrade(url.geturl(), "outbox", schema=name)
    schema.upgrade(url.geturl(), "consumer", schema=name)
    with psycopg.connect(url.geturl(), autocommit=True) as dba:
        for command in (app, consumer_app) * 2:
            dba.execute(cached_cli.invoke(command, ["roles", "--schema", name]).stdout)
        table = sql.Identifier(name, "outbox")
        dba.execute(sql.SQL("ALTER TABLE {} ADD COLUMN later text").format(table))
        page = (ROOT / "docs/operations/roles.md").read_text()
        logins, *_ = re.findall(r"```sql\n(.*?)```", page, re.DOTALL)
        dba.execute(logins)
    with psycopg.connect(url._replace(netloc=url.netloc.replace("dba@", "relay@")).geturl()) as relay:
        relay.autocommit = True
        assert Store(name).partitions.create(relay, 1000, 1) == 2
        assert relay.execute(
            "SELECT DISTINCT relowner::regrole::text FROM pg_class WHERE relname LIKE 'outbox\\_%0'"
        ).fetchall() == [("outbox_relay",)]


@pytest.mark.parametrize("prefix", ["a b", 'a"; DROP TABLE x; --', "pg_mine", "Outbox", "", "a" * 60])
def test_invalid_role_prefixes_are_rejected(prefix: str) -> None:
    made = cached_cli.invoke(app, ["roles", "--prefix", prefix])
    assert made.exit_code != 0
    assert made.stdout == ""
