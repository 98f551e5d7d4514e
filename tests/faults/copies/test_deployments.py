"""A kept copy with the generated roles and ACLs, behind PgBouncer, with lanes, and on Sentinel and Cluster."""

# ruff: noqa: S608 - the tests choose every interpolated name

import psycopg
import pytest

from consumer.cli import app as consumer_app
from outbox.cli import app as outbox_app
from outbox.postgres import schema as schemas
from outbox.store.recorded_tables import recorded_tables
from tests.faults.copies.sites import fill_follow_and_repair, log_in, new_database
from tests.outbox.recorded_tables.database import connect
from tests.outbox.transport.redis.test_acl import generated_commands, refused
from tests.support import cached_cli
from tests.support.cluster import Cluster
from tests.support.sentinels import Watched

pytestmark = pytest.mark.long


def test_generated_roles_suffice_and_only_the_relay_can_take_a_snapshot(new_services, own_postgres):
    with connect(own_postgres().url, autocommit=True) as admin:
        services = new_services(catalog_url=new_database(admin, "catalog"), store_url=new_database(admin, "store"))
    for database, branch, app in [(services.catalog, "outbox", outbox_app), (services.store, "consumer", consumer_app)]:
        schemas.upgrade(database.url, branch)
        database.execute(cached_cli.invoke(app, ["roles", "--prefix", "outbox"]).stdout)
    services.create()
    services.store.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON prices TO outbox_consumer")
    relay_url = log_in(services.catalog, "outbox_relay")
    services.relay(database_url=relay_url)
    fill_follow_and_repair(services, database_url=log_in(services.store, "outbox_consumer"))

    with psycopg.connect(relay_url) as relay, pytest.raises(psycopg.errors.InsufficientPrivilege):
        relay.execute("TABLE products")
    [table] = recorded_tables(services.catalog, "public")
    for role in ("outbox_writer", "outbox_monitor", "outbox_operator"):
        other = services.connect(log_in(services.catalog, role))
        with pytest.raises(psycopg.errors.InsufficientPrivilege, match="cannot take snapshots"):
            other.execute(f"SELECT * FROM {table.reader}(NULL)")


@pytest.mark.parametrize("name", [None, "west"], ids=["unnamed", "named"])
@pytest.mark.parametrize("topics", [pytest.param([], marks=pytest.mark.extended), ["products"]], ids=["all", "one"])
def test_generated_redis_users_suffice(new_services, own_valkey, topics, name):
    services = new_services(redis_url=own_valkey().url)
    for command in generated_commands(*topics, OUTBOX_KEY_PREFIX=services.prefix):
        services.redis.execute_command(*command, ">secret")

    def url(user):
        return services.redis_url.replace("://", f"://outbox_{user}:secret@")

    services.create()
    services.relay(redis_url=url("relay"), name=name)
    fill_follow_and_repair(services, redis_url=url("consumer"))
    assert refused(services.redis) <= {"smembers"}  # a relay looks for queues, which these users may not have


def test_both_sides_work_through_pgbouncer_in_transaction_mode(services, own_bouncer, postgres_url):
    bouncer = own_bouncer(postgres_url, server_round_robin="1")
    services.create()
    services.relay(database_url=bouncer.through(services.catalog.url))
    fill_follow_and_repair(services, database_url=bouncer.through(services.store.url))


def test_topic_with_lanes_is_copied(services):
    services.create()
    services.relay(lanes={"products": 4})
    fill_follow_and_repair(services, lanes={"products": 4})
    lanes = services.redis.scan_iter(f"{services.prefix}{{products*", _type="stream")
    assert sum(services.redis.xlen(lane) > 0 for lane in lanes) == 4


@pytest.mark.parametrize("deployment", [Watched, lambda: Cluster(replicas=False)], ids=["sentinel", "cluster"])
def test_copy_works_on_sentinel_and_cluster(stack, new_services, deployment):
    url = stack.enter_context(deployment()).url
    services = new_services()
    services.redis_url = url
    services.create()
    services.relay(lanes={"products": 4})
    fill_follow_and_repair(services, lanes={"products": 4})
