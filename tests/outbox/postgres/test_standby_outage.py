"""Partition maintenance blocks all producers until it commits, so it must not wait for a synchronous standby."""

import psycopg
import pytest

from outbox.postgres.connections import response_timeout
from outbox.postgres.partitions import Partitions
from tests.outbox.installations import install_outbox


@pytest.mark.long
def test_partitions_are_created_and_dropped_without_a_standby(own_postgres):
    url = own_postgres(
        setup=install_outbox, settings={"synchronous_commit": "local", "synchronous_standby_names": "absent"}
    ).url
    partitions, low = Partitions("public", "outbox", "position"), 10**12
    with psycopg.connect(url, autocommit=True) as connection, response_timeout(connection, 20):
        connection.execute("SET synchronous_commit = on")
        assert partitions.create(connection, low, low, 10, busy=low) == 1
        assert partitions.drop_oldest(connection, lambda found: found.low == low) == f"outbox_{low}_{low + 10}"
