"""What the servers and their clients can do at all, for the same 200-byte events: nobody's outbox is faster than that."""

from __future__ import annotations

import uuid

import psycopg
import redis

from benchmarks.measure import Bench
from outbox.postgres import schema

_DATA = b'{"amount_halala":5000,"note":"' + b"x" * 160 + b'"}'
_COLUMNS = "event_id, topic, type, key, version, data"
_INSERT = f"INSERT INTO outbox ({_COLUMNS}) VALUES (%s, 'payments', 'payment.received', %s, %s, %s)"  # noqa: S608 - our own names
_PIPELINE = 1000


def run(bench: Bench) -> None:
    """All turns."""
    schema.upgrade(bench.postgres, "outbox")
    _publishing(bench)
    _recording(bench)


def xadd(bench: Bench) -> None:
    """A turn of plain XADD, as one would publish with nothing read from anywhere."""
    entries = _entries()
    with (
        redis.Redis.from_url(bench.valkey) as client,
        bench.turn("XADD by redis-py, 1,000 a pipeline", role="limit") as turn,
    ):
        while turn.events < bench.events:
            with client.pipeline(transaction=False) as pipeline:
                for entry in entries:
                    pipeline.xadd("limit", entry)  # type: ignore[arg-type]  # its types want the values' union in a dict
                turn.events += len(pipeline.execute())
        assert client.xlen("limit") == turn.events


def _entries() -> list[dict[str, object]]:
    return [
        {"data": _DATA, "id": str(uuid.uuid4()), "type": "payment.received", "subject": f"wallet-{n % 1000}", "version": n}
        for n in range(_PIPELINE)
    ]  # fmt: skip


def _publishing(bench: Bench) -> None:
    xadd(bench)
    with redis.Redis.from_url(bench.valkey) as client:
        connection = client.connection_pool.get_connection()
        fields = [[part for field in entry.items() for part in field] for entry in _entries()]
        packed = connection.pack_commands([("XADD", "packed", "*", *some) for some in fields])
        with bench.turn("XADD, made ready before the clock runs", role="limit") as turn:
            while turn.events < bench.events:
                connection.send_packed_command(packed)
                turn.events += len([connection.read_response() for _ in fields])
        client.connection_pool.release(connection)
        assert client.xlen("packed") == turn.events
        with bench.turn("PING, one after the other", role="limit") as turn:
            for _ in range(bench.events // 5):
                turn.events += client.ping()


def _recording(bench: Bench) -> None:
    with psycopg.connect(bench.postgres) as db:
        with bench.turn("INSERT and COMMIT, one client", role="limit") as turn:
            for n in range(bench.events // 50):
                db.execute(_INSERT, (uuid.uuid4(), f"wallet-{n % 1000}", n, _DATA))
                db.commit()
                turn.events += 1
        rows = "".join(
            f"{uuid.uuid4()}\tpayments\tpayment.received\twallet-{n % 1000}\t{n}\t\\\\x{_DATA.hex()}\n"
            for n in range(bench.events)
        )
        with bench.turn("COPY, one transaction", role="limit") as turn, db.cursor() as cursor:
            with cursor.copy(f"COPY outbox ({_COLUMNS}) FROM STDIN") as copy:
                copy.write(rows)
            db.commit()
            turn.events = cursor.rowcount
        db.autocommit = True
        with bench.turn("SELECT 1, one after the other", role="limit") as turn:
            for _ in range(bench.events // 5):
                db.execute("SELECT 1")
                turn.events += 1
