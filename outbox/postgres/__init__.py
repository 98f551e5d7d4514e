"""PostgreSQL infrastructure for both sides: connections, drivers, partitions, roles and migrations."""
