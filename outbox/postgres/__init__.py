"""PostgreSQL infrastructure for producers and consumers.

- `connections`: Connections, response timeouts and the server version check.
- `watchdog`, `traffic`: Detection of connections that stop answering.
- `isolation`: The isolation level of the library's own statements.
- `poolers`: Detection of connection poolers.
- `drivers`: Access to the caller's transaction.
- `discarded`: The error for closing a Session or Connection whose only writes are events.
- `sqlalchemy_endings`: The closes that SQLAlchemy does not report.
- `session_connections`: The connections of a Session's transaction.
- `split_sessions`: The choice of a Session's connection for an event, and the refusal of writes on another.
- `search_path`: The refusal of a search path that makes the tables' schema ambiguous.
- `schema`: The migration runner and revision checks.
- `schema_files`: The tables of the schema files, as SQLAlchemy metadata.
- `restores`: Waiting while a dump is restored over the tables.
- `caller_migration`: Migrations inside the caller's transaction.
- `conversions`: The conversion of the tables that ``outbox_0016`` recorded, one transaction at a time.
- `closing`: The revocation of default privileges with which every migration ends.
- `new_objects`: The limit on default privileges for the objects that a migration adds.
- `partitions`, `partition_log`: Partition maintenance and its log messages.
- `partitioned_table`: Catalog queries and DDL for partitions.
- `publications`: Logical replication of the partitioned tables.
- `roles`: Privileges and the role script.
- `access`: Default privileges in the doctor, the roles scripts and new partitions.
- `implicit_grants`: The catalog query for the grants that result from default privileges.
- `objects`: The catalog query for a branch's objects.
"""
