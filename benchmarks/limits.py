"""Raw server and client throughput for 200-byte events, as an upper bound for any outbox."""

from __future__ import annotations

import uuid

import psycopg
import redis

from benchmarks.measure import Bench
from outbox.postgres import schema

_DATA = b'{"amount_halala":5000,"note":"' + b"x" * 160 + b'"}'
_COLUMNS = "event_id, topic, type, key, version, data"
_INSERT = f"INSERT INTO outbox ({_COLUMNS}) VALUES (%s, 'payments', 'payment.received', %s, %s, %s)"  # noqa: S608 - constant column names
_PIPELINE = 1000


def run(bench: Bench) -> None:
    """Measure one round."""
    schema.upgrade(bench.postgres, "outbox")
    _publishing(bench)
    _recording(bench)


def xadd(bench: Bench) -> None:
    """Measure pipelined XADD without any database reads."""
    entries = _entries()
    with (
        redis.Redis.from_url(bench.valkey) as client,
        bench.measure("XADD with redis-py, 1,000 per pipeline", role="limit") as measurement,
    ):
        while measurement.events < bench.events:
            with client.pipeline(transaction=False) as pipeline:
                for entry in entries:
                    pipeline.xadd("limit", entry)
                measurement.events += len(pipeline.execute())
        assert client.xlen("limit") == measurement.events


def _entries() -> list[dict[str, object]]:
    return [
        {
            "data": _DATA,
            "id": str(uuid.uuid4()),
            "type": "payment.received",
            "subject": f"wallet-{n % 1000}",
            "version": n,
        }
        for n in range(_PIPELINE)
    ]


def _publishing(bench: Bench) -> None:
    xadd(bench)
    with redis.Redis.from_url(bench.valkey) as client:
        connection = client.connection_pool.get_connection()
        fields = [[part for field in entry.items() for part in field] for entry in _entries()]
        packed = connection.pack_commands([("XADD", "packed", "*", *arguments) for arguments in fields])
        with bench.measure("XADD, pre-encoded commands", role="limit") as measurement:
            while measurement.events < bench.events:
                connection.send_packed_command(packed)
                measurement.events += len([connection.read_response() for _ in fields])
        client.connection_pool.release(connection)
        assert client.xlen("packed") == measurement.events
        with bench.measure("PING, sequential", role="limit") as measurement:
            for _ in range(bench.events // 5):
                measurement.events += client.ping()


def _recording(bench: Bench) -> None:
    with psycopg.connect(bench.postgres) as db:
        with bench.measure("INSERT and COMMIT, one client", role="limit") as measurement:
            for n in range(bench.events // 50):
                db.execute(_INSERT, (uuid.uuid4(), f"wallet-{n % 1000}", n, _DATA))
                db.commit()
                measurement.events += 1
        rows = "".join(
            f"{uuid.uuid4()}\tpayments\tpayment.received\twallet-{n % 1000}\t{n}\t\\\\x{_DATA.hex()}\n"
            for n in range(bench.events)
        )
        with bench.measure("COPY, one transaction", role="limit") as measurement, db.cursor() as cursor:
            with cursor.copy(f"COPY outbox ({_COLUMNS}) FROM STDIN") as copy:
                copy.write(rows)
            db.commit()
            measurement.events = cursor.rowcount
        db.autocommit = True
        with bench.measure("SELECT 1, sequential", role="limit") as measurement:
            for _ in range(bench.events // 5):
                db.execute("SELECT 1")
                measurement.events += 1
