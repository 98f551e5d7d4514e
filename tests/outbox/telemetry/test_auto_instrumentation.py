"""A producer, the relay and a consumer under ``opentelemetry-instrument``, with the drivers' real instrumentations."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psycopg
import pytest

from pytest_outbox import missing
from tests.support.paths import ROOT
from tests.support.waiting import eventually

PRODUCER = """
import asyncio, os
import asyncpg, psycopg, psycopg2, sqlalchemy
from opentelemetry import trace
from sqlalchemy.ext.asyncio import create_async_engine
from consumer import first_time, first_time_async
from outbox import Event, record, record_async

url = os.environ["DATABASE_URL"]

def write(connection, key):
    assert first_time(connection, "producer", key)
    record(connection, *(Event(topic="t", type=kind, key=key, payload={}) for kind in ("session", "raw", "async")))

async def write_async(connection, key):
    assert await first_time_async(connection, "producer", key)
    await record_async(connection, Event(topic="t", type="session", key=key, payload={}))

async def main():
    connection = await asyncpg.connect(url)
    async with connection.transaction():
        await write_async(connection, "asyncpg")
    await connection.close()
    for driver in ("asyncpg", "psycopg"):
        engine = create_async_engine(url.replace("postgresql:", f"postgresql+{driver}:"))
        async with engine.begin() as connection:
            await write_async(connection, f"async engine {driver}")
        await engine.dispose()

with trace.get_tracer("test").start_as_current_span("request"):
    for driver in (psycopg, psycopg2):
        with driver.connect(url) as connection:
            write(connection, driver.__name__)
        with sqlalchemy.create_engine(url.replace("postgresql:", f"postgresql+{driver.__name__}:")).begin() as bound:
            write(bound, f"engine {driver.__name__}")
    asyncio.run(main())
"""
EVENTS = 4 * 3 + 3

HANDLERS = """
from sqlalchemy import text
from consumer import Consumer

app = Consumer("app", topics=["t"])
INSERT = text("INSERT INTO public.traced_effects VALUES (:id)")

@app.on("session")
def with_session(event, session):
    session.execute(INSERT, {"id": event.id})

@app.on("raw", raw=True)
def with_connection(event, connection):
    connection.execute("INSERT INTO public.traced_effects VALUES (%s)", (event.id,))

@app.on("async")
async def with_async_session(event, session):
    await session.execute(INSERT, {"id": event.id})
"""


def read_spans(path: Path) -> list[dict[str, Any]]:
    """Parse the console exporter's output, a sequence of indented JSON objects."""
    return list(json.loads("[" + path.read_text().replace("}\n{", "},{") + "]"))


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [pytest.param([], marks=pytest.mark.extended), ["--processes", "2", "--concurrency", "2"]],
    ids=["single", "concurrent"],
)
def test_one_trace_covers_producer_relay_and_handlers(
    options: list[str], database_url: str, redis_url: str, prefix: str, tmp_path: Path
) -> None:
    search_path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    instrument = shutil.which("opentelemetry-instrument", path=search_path) or missing("no opentelemetry-instrument")
    (tmp_path / "producer.py").write_text(PRODUCER)
    (tmp_path / "handlers.py").write_text(HANDLERS)
    url = database_url.replace("postgresql+psycopg:", "postgresql:")
    environment = os.environ | {
        "DATABASE_URL": url,
        "REDIS_URL": redis_url,
        "OUTBOX_KEY_PREFIX": prefix,
        "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
        "OTEL_TRACES_EXPORTER": "console",
        "OTEL_METRICS_EXPORTER": "none",
        "OTEL_LOGS_EXPORTER": "none",
        "OTEL_PYTHON_LOGGING_AUTO_INSTRUMENTATION_ENABLED": "true",  # adds a root handler before the command starts
    }
    with ExitStack() as stack:
        database = stack.enter_context(psycopg.connect(url, autocommit=True))
        database.execute("CREATE TABLE public.traced_effects (id uuid)")

        def start(name: str, *arguments: str) -> subprocess.Popen[bytes]:
            with (tmp_path / f"{name}.spans").open("a") as out, (tmp_path / f"{name}.log").open("a") as log:
                command = [instrument, sys.executable, *arguments]
                process = subprocess.Popen(command, env=environment, cwd=tmp_path, stdout=out, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def logs() -> str:
            return "".join(path.read_text() for path in tmp_path.glob("*.log"))

        def is_applied() -> bool:
            assert all(service.poll() is None for service in services), logs()
            effects = database.execute("SELECT count(*), count(DISTINCT id) FROM public.traced_effects").fetchone()
            checkpoint = database.execute("SELECT 1 FROM consumer_checkpoints").fetchone()
            return effects == (EVENTS, EVENTS) and checkpoint is not None

        services = [
            start("relay", "-m", "outbox", "relay"),
            start("consumer", "-m", "consumer", "run", "handlers:app", *options),
        ]
        assert start("producer", "producer.py").wait() == 0, logs()
        eventually(is_applied, timeout_seconds=120)
        for service in services:
            service.terminate()
        assert [service.wait() for service in services] == [0, 0], logs()

    assert "Traceback" not in logs()
    assert logs().count("action=relay_stopped") == logs().count("action=consumer_stopped") == 1
    producer, relay, consumer = (read_spans(tmp_path / f"{name}.spans") for name in ("producer", "relay", "consumer"))
    (trace_id,) = (span["context"]["trace_id"] for span in producer if span["name"] == "request")
    assert {span["context"]["trace_id"] for span in relay if span["name"] == "publish t"} == {trace_id}
    calls = [span["context"] for span in consumer if span["name"] == "process t"]
    assert [call["trace_id"] for call in calls] == [trace_id] * EVENTS
    inserts = {span["parent_id"] for span in consumer if "traced_effects" in json.dumps(span["attributes"])}
    assert {call["span_id"] for call in calls} <= inserts
    for spans in (relay, consumer):
        assert any(span["attributes"].get("db.system") == "redis" for span in spans)
