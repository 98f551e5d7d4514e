"""PostgreSQL infrastructure for producers and consumers.

- `connections`: Connections, response timeouts and the server version check.
- `poolers`: Detection of connection poolers.
- `drivers`: Access to the caller's transaction.
- `schema`: The migration runner and revision checks.
- `partitions`, `partition_log`: Partition maintenance and its log messages.
- `roles`: Privileges and the role script.
"""
