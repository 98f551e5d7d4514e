"""Grants from default privileges are reported, and `roles` revokes them."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest

from consumer import Consumer
from consumer.cli import app as consumer_app
from consumer.ledger import Ledger
from consumer.operations import doctor as consumer_doctor
from consumer.settings import ConsumerSettings
from outbox import doctor
from outbox.cli import app
from outbox.doctor.findings import dangerous
from outbox.postgres.partitions import Partitions
from outbox.postgres.schema import is_readable
from outbox.settings import RelaySettings
from tests.support import cached_cli


class DatabaseWithRoles:
    """An empty database, with roles whose names start with `prefix`."""

    def __init__(self, url: str, connection: psycopg.Connection[Any]) -> None:
        self.url, self.db, self.prefix = url, connection, f"r{secrets.token_hex(4)}"
        self.notices: list[str] = []
        connection.add_notice_handler(lambda notice: self.notices.append(notice.message_primary or ""))

    def role(self, name: str, options: str = "") -> str:
        self.db.execute(f'CREATE ROLE "{self.prefix}_{name}" {options}')
        return f"{self.prefix}_{name}"

    def grant_by_default(self, role: str) -> None:
        for kind in ("TABLES", "SEQUENCES", "FUNCTIONS"):
            self.db.execute(f'ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON {kind} TO "{role}"')

    def run(self, *arguments: str) -> list[Any]:
        results = [cached_cli.invoke(cli, arguments, env={"DATABASE_URL": self.url}) for cli in (app, consumer_app)]
        assert [result.exit_code for result in results] == [0, 0], [result.exception for result in results]
        return results

    def reported(self, role: str) -> list[bool]:
        """Return whether each migrate command names the role."""
        return [role in result.stderr for result in self.run("migrate")]

    def apply_roles(self, *options: str) -> None:
        for result in self.run("roles", "--prefix", self.prefix, *options):
            self.db.execute(result.stdout.encode())

    def create_partitions(self, first: int) -> None:
        assert Partitions("public", "outbox", "position").create(self.db, first, first, 1000, 0) == 1
        Ledger("any").partitions.create(self.db, 1, 1 + first // 1000)

    def accessible(self, role: str) -> set[str]:
        """Return every object in the schema whose privileges name the role."""
        rows = self.db.execute(
            """
            SELECT name::text FROM (
                SELECT relname, relacl FROM pg_class WHERE relnamespace = 'public'::regnamespace
                UNION ALL SELECT proname, NULLIF(proacl, '{}') FROM pg_proc WHERE pronamespace = 'public'::regnamespace
            ) AS objects (name, acl), aclexplode(acl) LEFT JOIN pg_roles ON oid = grantee
            WHERE coalesce(rolname, 'public') = %s
            """,
            (role,),
        )
        return {name for (name,) in rows}


@pytest.fixture
def site(empty_database_url: str) -> Iterator[DatabaseWithRoles]:
    with psycopg.connect(empty_database_url, autocommit=True) as connection:
        site = DatabaseWithRoles(empty_database_url, connection)
        yield site
        created = "SELECT oid::regrole::text FROM pg_roles WHERE starts_with(rolname, %s)"
        for (name,) in connection.execute(created, (site.prefix,)).fetchall():
            drop = f"REASSIGN OWNED BY {name} TO CURRENT_USER; DROP OWNED BY {name}; DROP ROLE {name}"
            connection.execute(drop.encode())


@pytest.mark.long
def test_anonymous_role_is_reported_and_revoked(site: DatabaseWithRoles, redis_url: str, prefix: str) -> None:
    def errors() -> list[str]:
        given: Any = {"database_url": site.url, "redis_url": redis_url, "key_prefix": prefix}
        findings = doctor.examine(RelaySettings(**given))
        findings += consumer_doctor.examine(Consumer("any", topics=["t"]), ConsumerSettings(**given))
        reported = [found for found in findings if (found.code, found.level) == ("default-privileges", "error")]
        assert not any(dangerous(found) for found in reported)
        return [found.what for found in reported]

    anon = site.role("Anon's 100%")
    site.role("authenticator", f'LOGIN NOINHERIT IN ROLE "{anon}"')
    site.grant_by_default(anon)
    site.db.execute("CREATE TABLE orders (id serial)")
    site.run("migrate")
    for kind in ("TABLES", "SEQUENCES", "FUNCTIONS"):  # as a restore does
        site.db.execute(f'GRANT ALL ON ALL {kind} IN SCHEMA public TO "{anon}"')
    site.create_partitions(0)
    assert {"outbox", "outbox_0_1000", "outbox_events", "outbox_record", "dead_letters_id_seq"} < site.accessible(anon)
    assert [anon in what for what in errors()] == [True, True]
    with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="`outbox roles` with `--keep ROLE`"):
        site.apply_roles()
    site.db.execute("ROLLBACK")
    site.apply_roles("--revoke", anon)
    assert sum(anon in notice for notice in site.notices) == 2
    site.create_partitions(1000)
    assert site.accessible(anon) == {"orders", "orders_id_seq"}
    assert (errors(), site.reported(site.prefix)) == ([], [False, False])


@pytest.mark.long
@pytest.mark.parametrize("through_group", [False, True])
def test_application_keeps_its_access_until_an_operator_decides(site: DatabaseWithRoles, through_group: bool) -> None:
    role = site.role("app", "" if through_group else "LOGIN")
    if through_group:
        site.role("login", f"LOGIN IN ROLE {role}")
    site.grant_by_default(role)
    assert site.reported(role) == [True, True]
    before = site.accessible(role)
    site.apply_roles()
    assert (site.accessible(role), site.reported(role)) == (before, [True, True])
    site.apply_roles("--keep", role)
    site.apply_roles()
    assert (site.accessible(role), site.reported(role)) == (before, [False, False])
    site.apply_roles("--revoke", role)
    assert site.accessible(role) == set()


@pytest.mark.long
def test_grants_that_outlive_their_default_privileges_are_found(site: DatabaseWithRoles) -> None:
    anon, analyst = site.role("anon"), site.role("analyst")
    site.grant_by_default(anon)
    site.db.execute("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC")
    site.run("migrate")
    site.db.execute(f"GRANT ALL ON outbox, dead_letters TO {anon}")
    site.db.execute("GRANT SELECT ON outbox, dead_letters TO PUBLIC")
    assert site.reported("PUBLIC") == [True, True]
    for kind in ("TABLES", "SEQUENCES", "FUNCTIONS"):
        site.db.execute(f"ALTER DEFAULT PRIVILEGES IN SCHEMA public REVOKE ALL ON {kind} FROM {anon}")
    site.db.execute(f"GRANT SELECT ON outbox_events TO {analyst}")
    assert (site.reported(anon), site.reported(analyst)) == ([True, True], [False, False])
    site.apply_roles()
    site.create_partitions(0)
    assert (site.accessible(anon), site.accessible(analyst)) == (set(), {"outbox_events"})
    functions = site.db.execute("SELECT proname FROM pg_proc WHERE pronamespace = 'public'::regnamespace")
    assert site.accessible("public") == {name for (name,) in functions}


def test_is_readable_requires_all_of_its_tables(site: DatabaseWithRoles) -> None:
    reader = site.role("reader")
    site.db.execute("CREATE TABLE first (); CREATE TABLE second (); CREATE TABLE denied ()")
    site.db.execute(f"GRANT SELECT ON first, second TO {reader}")
    with site.db.transaction():
        site.db.execute(f"SET LOCAL ROLE {reader}")
        assert is_readable(site.db, "public", "first", "second")
        assert not is_readable(site.db, "public", "first", "denied")
        assert not is_readable(site.db, "public", "first", "absent")
