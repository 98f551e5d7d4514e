"""Measure what could grow. A figure's name ends with its unit."""

from collections import Counter

import psutil
from psycopg import sql

from tests.support.descriptors import descriptor_targets

_KIB = 1024
#: The library's tables, with their partitions, and the kept copy.
_TABLES = """
    SELECT coalesce(pg_partition_root(oid), oid)::regclass::text,
           sum(pg_table_size(oid))::bigint, sum(pg_indexes_size(oid))::bigint
    FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind = 'r'
        AND relname NOT IN ('products', 'effects', 'expected', 'refreshes')
    GROUP BY 1
"""
#: Replacing partitions and the recording's function leaves dead rows there.
_SYSTEM_CATALOGS = """
    SELECT sum(pg_total_relation_size(oid))::bigint FROM pg_class
    WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind = 'r'
"""
_LATENCY = """
    SELECT split_part(kind, ' ', 1), 1000 * percentile_cont(0.5) WITHIN GROUP (ORDER BY seconds)
    FROM effects WHERE position > (SELECT max(position) - 200 FROM effects) GROUP BY 1
"""
_LENGTH_COMMANDS = {b"stream": "XLEN", b"hash": "HLEN", b"list": "LLEN", b"set": "SCARD", b"zset": "ZCARD"}


def of_process(pid):
    """Return the totals of a process and its children."""
    parent = psutil.Process(pid)
    figures = Counter()
    for process in (parent, *parent.children(recursive=True)):
        memory = process.memory_full_info()
        figures["memory, MiB"] += (memory.rss + memory.swap) / _KIB**2
        for target in descriptor_targets(process.pid):
            unit = "sockets" if target.startswith("socket:") else "descriptors"
            figures[f"process, {unit}"] += 1
        figures["process, threads"] += process.num_threads()
    return figures


def of_database(db):
    def one(statement):
        return db.execute(statement).fetchone()[0]

    figures = {
        "database, connections": one("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"),
        "database, partitions": one("SELECT count(*) FROM pg_class WHERE relispartition AND relkind = 'r'"),
        "database, functions": one("SELECT count(*) FROM pg_proc WHERE pronamespace = 'public'::regnamespace"),
        "database, statistics objects": one("SELECT count(*) FROM pg_statistic_ext"),
        "database, triggers": one("SELECT count(*) FROM pg_trigger WHERE tgrelid = 'products'::regclass"),
        "system catalogs, KiB": one(_SYSTEM_CATALOGS) / _KIB,
    }
    for table, table_bytes, index_bytes in db.execute(_TABLES).fetchall():
        figures[f"{table}, rows"] = one(sql.SQL("SELECT count(*) FROM {}").format(sql.Identifier(table)))
        figures[f"{table} table, KiB"] = table_bytes / _KIB
        figures[f"{table} indexes, KiB"] = index_bytes / _KIB
    for kind, milliseconds in db.execute(_LATENCY):
        figures[f"{kind} latency, ms"] = milliseconds
    return figures


def of_redis(client):
    keys = client.keys()
    info = client.info()
    figures = Counter()
    figures["memory, KiB"] = info["used_memory"] / _KIB
    figures["data, KiB"] = info["used_memory_dataset"] / _KIB
    figures["server, connections"] = info["connected_clients"]
    figures["server, keys"] = len(keys)
    for key in keys:
        if b":job:" in key:  # one hash per job, which the number of keys covers
            continue
        kind = client.type(key)
        if kind in _LENGTH_COMMANDS:
            figures[f"{key.decode()}, elements"] = client.execute_command(_LENGTH_COMMANDS[kind], key)
        if kind == b"stream":
            figures["groups, members"] += sum(group["consumers"] for group in client.xinfo_groups(key))
    return figures
