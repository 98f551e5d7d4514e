"""Trace propagation from producer to handler, and isolation from tracing failures."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from consumer import Consumer, Order, Retry
from consumer.processing.outcomes import Outcome
from outbox import Event, Job, jobs, record, record_async
from outbox.envelope import MAX_HEADERS
from outbox.errors import TransportError
from outbox.telemetry import tracing
from outbox.telemetry.repeats import Throttle
from tests.support.forkserver import Child
from tests.support.paths import ROOT
from tests.support.stream_harness import StreamHarness
from tests.support.waiting import eventually

TOPIC = "accounts"


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """The exported spans of a tracer provider that is installed for one test."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    return exporter


@pytest.fixture
def harness(database_url: str, redis_url: str, prefix: str) -> Iterator[StreamHarness]:
    with ExitStack() as stack:
        yield StreamHarness(database_url, redis_url, prefix, stack)


def event(type: str = "credited", **fields: Any) -> Event:
    return Event(**({"topic": TOPIC, "type": type, "key": "A", "payload": {"n": 1}} | fields))


def tracer() -> trace.Tracer:
    return trace.get_tracer("the application")


def spans_named(spans: InMemorySpanExporter, name: str) -> list[ReadableSpan]:
    return [span for span in spans.get_finished_spans() if span.name == name]


def links(span: ReadableSpan) -> list[int]:
    return [link.context.span_id for link in span.links]


def consume(harness: StreamHarness, consumer: Consumer, wanted: int, **options: Any) -> None:
    worker, done = harness.worker(consumer, **options), list[Outcome]()

    def enough() -> bool:
        done.extend(worker.run_once().elements())
        return len(done) >= wanted

    eventually(enough)


def headers(harness: StreamHarness) -> list[dict[str, str]]:
    return [
        row[0] or {} for row in harness.sql.execute("SELECT headers FROM public.outbox ORDER BY position").fetchall()
    ]


@pytest.mark.long
def test_trace_spans_producer_relay_and_handler(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    """The trace continues into events that the handler records."""
    shop = Consumer("shop", topics=[TOPIC])

    @shop.on("credited", order=Order.ANY)
    def credit(event: Any, session: Session) -> None:
        with tracer().start_as_current_span("handler span"):
            record(session, Event(topic="receipts", type="sent", payload=1, id=event.derived_id("receipt")))

    with tracer().start_as_current_span("request") as request:
        harness.record(recorded := event())
    harness.relay().run_once()
    consume(harness, shop, 1)
    harness.relay().run_once()

    (publish,), (process,), (own,) = (
        spans_named(spans, n) for n in (f"publish {TOPIC}", f"process {TOPIC}", "handler span")
    )
    request_context = request.get_span_context()
    for span, kind, name, operation in (
        (publish, SpanKind.CLIENT, "publish", "send"),
        (process, SpanKind.CONSUMER, "process", "process"),
    ):
        assert span.kind is kind
        assert span.context.trace_id == request_context.trace_id
        assert span.parent
        assert span.parent.span_id == request_context.span_id
        assert links(span) == [request_context.span_id]
        assert span.status.status_code is StatusCode.UNSET
        group = {"messaging.consumer.group.name": "shop"} if kind is SpanKind.CONSUMER else {}
        assert dict(span.attributes or {}) == group | {
            "messaging.system": "redis",
            "messaging.destination.name": TOPIC,
            "messaging.message.id": str(recorded.id),
            "messaging.operation.name": name,
            "messaging.operation.type": operation,
        }
    assert own.parent
    assert own.parent.span_id == process.context.span_id
    (receipt,) = spans_named(spans, "publish receipts")
    assert links(receipt) == [own.context.span_id]
    assert receipt.context.trace_id == request_context.trace_id


@pytest.mark.long
def test_frozen_dataclass_exception_survives_the_span(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    @dataclass(frozen=True)
    class Declined(Exception):
        reason: str

    shop = Consumer("shop", topics=[TOPIC], retry=Retry(reject_on=(Declined,)))

    @shop.on("credited", order=Order.ANY)
    def credit(event: Any, session: Session) -> None:
        raise Declined("limit")

    harness.record(event())
    harness.relay().run_once()
    consume(harness, shop, 1)
    assert harness.sql.execute("SELECT reason FROM public.dead_letters").fetchall() == [("rejected",)]
    (span,) = spans_named(spans, f"process {TOPIC}")
    assert (span.attributes or {})["error.type"] == "Declined"


@pytest.mark.long
def test_batch_span_links_to_its_events(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    """Each context is linked once, up to the SDK's limit. The publish span names the lane."""
    shop, requests = Consumer("shop", topics=[TOPIC]), []

    @shop.on_batch("credited", order=Order.ANY)
    def credit(events: Any, session: Session) -> None:
        pass

    with psycopg.connect(harness.addresses["database_url"]) as connection:
        record(connection, event())
        for _ in range(130):
            with tracer().start_as_current_span("request") as request:
                record(connection, event(), event())
            requests.append(request.get_span_context().span_id)
    harness.relay(lanes={TOPIC: 2}).run_once()
    consume(harness, shop, 261, lanes={TOPIC: 2})
    (publish,), process = spans_named(spans, f"publish {TOPIC}"), spans_named(spans, f"process {TOPIC}")
    assert links(publish) == requests[:128]
    assert list(dict.fromkeys(link for span in process for link in links(span)))[:128] == requests[:128]
    for batch_spans in ([publish], process):
        assert all(
            span.parent is None and "messaging.message.id" not in (span.attributes or {}) for span in batch_spans
        )
        assert sum(int(str((span.attributes or {})["messaging.batch.message_count"])) for span in batch_spans) == 261
    assert publish.attributes
    assert publish.attributes["messaging.destination.partition.id"] in ("0", "1")


@pytest.mark.long
def test_handler_failure_sets_error_status(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    shop = Consumer("shop", topics=[TOPIC])

    @shop.on("credited", order=Order.ANY)
    def credit(event: Any, session: Session) -> None:
        raise ValueError("to postgresql://u:S3cr3t@h/d")

    @shop.on("debited", order=Order.ANY)
    def debit(event: Any, session: Session) -> None:
        session.execute(sqlalchemy.text("SELECT 1/0"))

    harness.record(event(), event("debited"))
    harness.relay().run_once()
    consume(harness, shop, 2)
    failed = {
        span.attributes["error.type"]: span.status for span in spans_named(spans, f"process {TOPIC}") if span.attributes
    }
    assert failed.keys() == {"ValueError", "DivisionByZero"}
    assert all(status.status_code is StatusCode.ERROR for status in failed.values())
    assert failed["ValueError"].description == "ValueError: to postgresql://u:***@h/d"
    assert not trace.get_current_span().get_span_context().is_valid, "the span must be detached"


@pytest.mark.long
def test_async_handlers_and_jobs_are_traced(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    mail = Consumer("mail", queues=["mail"])

    @mail.job("send")
    async def send(event: Any, session: Any) -> None:
        await asyncio.sleep(0)
        with tracer().start_as_current_span(f"sends {event.payload}"):
            pass

    with tracer().start_as_current_span("request") as request:
        harness.record(Job(queue="mail", type="send", payload=1))
        jobs.enqueue(
            harness.addresses["redis_url"],
            Job(queue="mail", type="send", payload=2),
            prefix=harness.addresses["key_prefix"],
        )
    harness.relay().run_once()
    consume(harness, mail, 2)
    process = spans_named(spans, "process queue/mail")
    assert len(process) == 2
    assert len(spans_named(spans, "publish queue/mail")) == 1
    for number in (1, 2):
        (own,) = spans_named(spans, f"sends {number}")
        assert own.context.trace_id == request.get_span_context().trace_id
        assert own.parent
        assert own.parent.span_id in {span.context.span_id for span in process}


def test_every_connection_type_records_the_context(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    url = harness.addresses["database_url"].replace("postgresql://", "postgresql+psycopg://")

    async def asynchronously() -> None:
        async with await psycopg.AsyncConnection.connect(harness.addresses["database_url"]) as connection:
            await record_async(connection, event())
        engine = create_async_engine(url)
        async with engine.begin() as connection:
            await record_async(connection, event())
        await engine.dispose()

    engine = sqlalchemy.create_engine(url)
    with tracer().start_as_current_span("request") as request:
        harness.record(event())
        with Session(engine) as session, session.begin():
            record(session, event())
        asyncio.run(asynchronously())
    engine.dispose()
    request_context = request.get_span_context()
    recorded = headers(harness)
    assert [list(each) for each in recorded] == [["traceparent"]] * 4
    assert {each["traceparent"][:-3] for each in recorded} == {
        f"00-{request_context.trace_id:032x}-{request_context.span_id:016x}"
    }


def test_user_headers_and_the_header_limit_are_preserved(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    own, many = {"traceparent": "mine"}, {f"h{n}": "x" for n in range(MAX_HEADERS)}
    almost = {f"h{n}": "x" for n in range(MAX_HEADERS - 1)}
    state = trace.TraceState([("vendor", "1")])
    context = trace.SpanContext(1, 2, is_remote=True, trace_state=state)
    with trace.use_span(trace.NonRecordingSpan(context)):
        harness.record(event(headers=own), event(headers=many), event(headers=almost), event(headers={"a": "b"}))
    harness.record(event())
    traceparent = f"00-{1:032x}-{2:016x}-00"
    assert headers(harness) == [
        own,
        many,
        almost | {"traceparent": traceparent},
        {"a": "b", "traceparent": traceparent, "tracestate": "vendor=1"},
        {},
    ]


class FailingProcessor(SpanProcessor):
    """A span processor that always raises."""

    def on_start(self, *_: Any, **__: Any) -> None:
        raise RuntimeError("broken")

    def on_end(self, *_: Any) -> None:
        raise RuntimeError("broken")


@pytest.mark.long
@pytest.mark.parametrize("component", ["processor", "propagator", "provider"])
def test_tracing_failure_does_not_affect_processing(
    harness: StreamHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, component: str
) -> None:
    from opentelemetry.trace.propagation import tracecontext

    provider = TracerProvider()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", object() if component == "provider" else provider)
    monkeypatch.setattr(tracing, "_failure_log", Throttle(60))
    shop, applied = Consumer("shop", topics=[TOPIC]), []
    shop.on("credited", order=Order.ANY)(lambda event, session: applied.append(event.id))
    context = trace.SpanContext(1, 2, is_remote=True)

    def fail(*_: Any, **__: Any) -> None:
        raise RuntimeError("broken")

    if component == "propagator":
        monkeypatch.setattr(tracecontext.TraceContextTextMapPropagator, "inject", fail)
        monkeypatch.setattr(tracecontext.TraceContextTextMapPropagator, "extract", fail)
    with trace.use_span(trace.NonRecordingSpan(context)):
        harness.record(recorded := event(headers={"traceparent": f"00-{1:032x}-{2:016x}-00"}), event())
    if component == "processor":
        provider.add_span_processor(FailingProcessor())
    harness.relay().run_once()
    consume(harness, shop, 2)
    assert applied[0] == recorded.id
    assert len(applied) == 2
    warnings = [record for record in caplog.records if getattr(record, "action", None) == "tracing_failed"]
    assert len(warnings) in ((0, 1) if component == "processor" else (1,)), "logged once, unless the SDK handles it"


@pytest.mark.long
def test_rejected_publish_sets_error_status(harness: StreamHarness, spans: InMemorySpanExporter) -> None:
    harness.redis.set(harness.key(), "x")
    harness.record(event())
    harness.relay().run_once()
    (publish, *_) = spans_named(spans, f"publish {TOPIC}")
    assert publish.attributes
    assert publish.attributes["error.type"] == "WRONGTYPE"
    assert publish.status.status_code is StatusCode.ERROR


#: A consumer that exports spans only at process exit.
SHOP = """
from consumer import Order, Consumer
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(ConsoleSpanExporter(), schedule_delay_millis=3_600_000))
trace.set_tracer_provider(provider)
shop = Consumer("shop", topics=["accounts"])

@shop.on("credited", raw=True)
def credit(event, connection):
    connection.execute("INSERT INTO public.effects (event_id) VALUES (%s)", (event.id,))
"""


@pytest.mark.long
def test_worker_processes_flush_spans_on_exit(harness: StreamHarness, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    harness.record(*(event() for _ in range(5)))
    harness.relay().run_once()
    environment = {
        "DATABASE_URL": harness.addresses["database_url"],
        "REDIS_URL": harness.addresses["redis_url"],
        "OUTBOX_KEY_PREFIX": harness.addresses["key_prefix"],
        "PYTHONPATH": f"{ROOT}:{tmp_path}",
    }
    command = [sys.executable, "-m", "consumer", "run", "shop:shop", "--processes", "2"]
    with Child(
        command, env=os.environ | environment, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            eventually(lambda: harness.effects == 5)
            process.terminate()
            out, log = process.communicate(timeout=30)
        finally:
            process.kill()
    assert out.count(f'"name": "process {TOPIC}"') == 5
    assert "threads_before_fork" not in log


def test_publish_errors_propagate(spans: InMemorySpanExporter) -> None:
    @tracing.traced
    def publish(transport: object, parts: object) -> Callable[..., object]:
        raise TransportError("no", "NO")

    with pytest.raises(TransportError, match="no"):
        publish(None, [])


@pytest.mark.long
def test_opentelemetry_is_optional() -> None:
    """The import is blocked, because redis-py imports OpenTelemetry whenever it is installed."""
    program = """
import sys
class Blocker:
    def find_spec(self, name, *_):
        if name.partition(".")[0] == "opentelemetry":
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, Blocker())
from outbox.telemetry import tracing
import outbox.relay, consumer.worker
assert tracing.current_headers() == {}
with tracing.HandlerSpan("c", [], str):
    pass
assert tracing.traced(lambda transport, parts: parts)(None, 1) == 1
assert not [name for name in sys.modules if name.startswith("opentelemetry")]
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)
