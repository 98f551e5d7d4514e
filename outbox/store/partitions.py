"""Create and inspect the outbox's partitions."""

from __future__ import annotations

from psycopg import sql

from outbox.postgres.partitioned_table import Partition
from outbox.postgres.partitions import Partitions, covered_until
from outbox.postgres.schema import is_readable
from outbox.store.statements import Connection, Statements


class PartitionQueries:
    """Creates and inspects the outbox's partitions."""

    def __init__(self, statements: Statements, partitions: Partitions) -> None:
        self._sql = statements
        self._partitions = partitions

    def create(self, connection: Connection, rows: int, ahead: int) -> int:
        """Create partitions of `rows` positions, up to `ahead` beyond the newest position, and return the count.

        See `outbox.postgres.partitions.Partitions.create`.
        """
        newest = newest_position(self._sql, connection)
        present = self._partitions.present(connection)
        low = max((partition.high for partition in present if partition.low <= newest), default=0)
        if newest - low > 2 * rows:  # after a long relay outage, the gap stays in the default partition
            low = newest - newest % rows
        return self._partitions.create(connection, low, newest + ahead * rows, rows, busy=newest + rows)

    def positions_ahead(self, connection: Connection) -> int:
        """Count the positions after the newest event that range partitions cover without a gap."""
        following = newest_position(self._sql, connection) + 1
        return covered_until(self._partitions.present(connection), following) - following

    def all(self, connection: Connection) -> list[Partition]:
        """Every partition of the outbox."""
        return self._partitions.present(connection)

    def rows_in_default(self, connection: Connection, limit: int) -> int | None:
        """Count the default partition's rows up to `limit`, or return None if it is missing or unreadable."""
        default = next((partition for partition in self._partitions.present(connection) if partition.default), None)
        if default is None or not is_readable(connection, default.schema, default.name):
            return None
        name = sql.Identifier(default.schema, default.name)
        [row] = connection.execute(
            sql.SQL("SELECT count(*) FROM (SELECT FROM {} LIMIT %s) held").format(name), (limit,)
        )
        return int(row[0])


def newest_position(statements: Statements, connection: Connection) -> int:
    """Return the highest position in the outbox or its newest batch, or 0. Probes the primary keys.

    Retention can delete the newest rows, but never the newest batch. If that batch is a late commit, the result is too
    low, which at worst recreates an empty partition.
    """
    query = statements("""
        SELECT greatest(max(position), (SELECT last FROM {outbox_batch} ORDER BY seq DESC LIMIT 1), 0) FROM {outbox}
    """)
    [row] = connection.execute(query)
    return int(row[0])
