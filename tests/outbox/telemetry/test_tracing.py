"""One trace from the producer through the relay to the handler, and nothing that tracing could break."""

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

from consumer import Consumer, Retry
from consumer.processing.outcomes import Outcome
from outbox import Event, Job, jobs, record, record_async
from outbox.envelope import MAX_HEADERS
from outbox.errors import TransportError
from outbox.telemetry import tracing as otel
from tests.support.paths import ROOT
from tests.support.stream_harness import StreamHarness
from tests.support.waiting import eventually

TOPIC = "accounts"


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """What is exported; OpenTelemetry is set up for this test alone."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    return exporter


@pytest.fixture
def site(database_url: str, redis_url: str, prefix: str) -> Iterator[StreamHarness]:
    with ExitStack() as stack:
        yield StreamHarness(database_url, redis_url, prefix, stack)


def event(type: str = "credited", **fields: Any) -> Event:
    return Event(**({"topic": TOPIC, "type": type, "key": "A", "payload": {"n": 1}} | fields))


def tracer() -> trace.Tracer:
    return trace.get_tracer("the application")


def named(spans: InMemorySpanExporter, name: str) -> list[ReadableSpan]:
    return [span for span in spans.get_finished_spans() if span.name == name]


def links(span: ReadableSpan) -> list[int]:
    return [link.context.span_id for link in span.links]


def consume(site: StreamHarness, consumer: Consumer, wanted: int, **options: Any) -> None:
    worker, done = site.worker(consumer, **options), list[Outcome]()

    def enough() -> bool:
        done.extend(worker.run_once().elements())
        return len(done) >= wanted

    eventually(enough)


def headers(site: StreamHarness) -> list[dict[str, str]]:
    return [row[0] or {} for row in site.sql.execute("SELECT headers FROM public.outbox ORDER BY position").fetchall()]


def test_one_trace_from_the_producer_through_the_relay_to_the_handler(
    site: StreamHarness, spans: InMemorySpanExporter
) -> None:
    """And on to what the handler records."""
    shop = Consumer("shop", topics=[TOPIC])

    @shop.on("credited")
    def credit(event: Any, session: Session) -> None:
        with tracer().start_as_current_span("its own"):
            record(session, Event(topic="receipts", type="sent", payload=1, id=event.derived_id("receipt")))

    with tracer().start_as_current_span("request") as request:
        site.record(recorded := event())
    site.relay().run_once()
    consume(site, shop, 1)
    site.relay().run_once()

    (publish,), (process,), (own,) = (named(spans, n) for n in (f"publish {TOPIC}", f"process {TOPIC}", "its own"))
    here = request.get_span_context()
    for span, kind, name, operation in (
        (publish, SpanKind.CLIENT, "publish", "send"),
        (process, SpanKind.CONSUMER, "process", "process"),
    ):
        assert span.kind is kind
        assert span.context.trace_id == here.trace_id
        assert span.parent
        assert span.parent.span_id == here.span_id
        assert links(span) == [here.span_id]
        assert span.status.status_code is StatusCode.UNSET
        group = {"messaging.consumer.group.name": "shop"} if kind is SpanKind.CONSUMER else {}
        assert dict(span.attributes or {}) == group | {
            "messaging.system": "redis", "messaging.destination.name": TOPIC, "messaging.message.id": str(recorded.id),
            "messaging.operation.name": name, "messaging.operation.type": operation,
        }  # fmt: skip
    assert own.parent
    assert own.parent.span_id == process.context.span_id
    (receipt,) = named(spans, "publish receipts")
    assert links(receipt) == [own.context.span_id]
    assert receipt.context.trace_id == here.trace_id


def test_frozen_dataclass_exception_survives_the_span(site: StreamHarness, spans: InMemorySpanExporter) -> None:
    @dataclass(frozen=True)
    class Declined(Exception):
        reason: str

    shop = Consumer("shop", topics=[TOPIC], retry=Retry(reject_on=(Declined,)))

    @shop.on("credited")
    def credit(event: Any, session: Session) -> None:
        raise Declined("limit")

    site.record(event())
    site.relay().run_once()
    consume(site, shop, 1)
    assert site.sql.execute("SELECT reason FROM public.dead_letters").fetchall() == [("rejected",)]
    (span,) = named(spans, f"process {TOPIC}")
    assert (span.attributes or {})["error.type"] == "Declined"


def test_a_batch_links_to_all_of_its_events(site: StreamHarness, spans: InMemorySpanExporter) -> None:
    """As many as the SDK keeps, and every context once; of a lane its number is told."""
    shop, requests = Consumer("shop", topics=[TOPIC]), []

    @shop.on_batch("credited")
    def credit(events: Any, session: Session) -> None:
        pass

    with psycopg.connect(site.addresses["database_url"]) as connection:
        record(connection, event())
        for _ in range(130):
            with tracer().start_as_current_span("request") as request:
                record(connection, event(), event())
            requests.append(request.get_span_context().span_id)
    site.relay(lanes={TOPIC: 2}).run_once()
    consume(site, shop, 261, lanes={TOPIC: 2})
    (publish,), process = named(spans, f"publish {TOPIC}"), named(spans, f"process {TOPIC}")
    assert links(publish) == requests[:128]
    assert list(dict.fromkeys(link for span in process for link in links(span)))[:128] == requests[:128]
    for some in ([publish], process):
        assert all(span.parent is None and "messaging.message.id" not in (span.attributes or {}) for span in some)
        assert sum(int(str((span.attributes or {})["messaging.batch.message_count"])) for span in some) == 261
    assert publish.attributes
    assert publish.attributes["messaging.destination.partition.id"] in ("0", "1")


def test_a_handler_that_fails_has_a_span_that_says_so(site: StreamHarness, spans: InMemorySpanExporter) -> None:
    shop = Consumer("shop", topics=[TOPIC])

    @shop.on("credited")
    def credit(event: Any, session: Session) -> None:
        raise ValueError("to postgresql://u:S3cr3t@h/d")

    @shop.on("debited")
    def debit(event: Any, session: Session) -> None:
        session.execute(sqlalchemy.text("SELECT 1/0"))

    site.record(event(), event("debited"))
    site.relay().run_once()
    consume(site, shop, 2)
    failed = {
        span.attributes["error.type"]: span.status for span in named(spans, f"process {TOPIC}") if span.attributes
    }
    assert failed.keys() == {"ValueError", "DivisionByZero"}
    assert all(status.status_code is StatusCode.ERROR for status in failed.values())
    assert failed["ValueError"].description == "ValueError: to postgresql://u:***@h/d"
    assert not trace.get_current_span().get_span_context().is_valid, "it has ended"


def test_async_handlers_threads_and_jobs_are_traced(site: StreamHarness, spans: InMemorySpanExporter) -> None:
    mail = Consumer("mail", queues=["mail"])

    @mail.job("send")
    async def send(event: Any, session: Any) -> None:
        await asyncio.sleep(0)
        with tracer().start_as_current_span(f"sends {event.payload}"):
            pass

    with tracer().start_as_current_span("request") as request:
        site.record(Job(queue="mail", type="send", payload=1))
        jobs.enqueue(
            site.addresses["redis_url"], Job(queue="mail", type="send", payload=2), prefix=site.addresses["key_prefix"]
        )
    site.relay().run_once()
    consume(site, mail, 2)
    process = named(spans, "process queue/mail")
    assert len(process) == 2
    assert len(named(spans, "publish queue/mail")) == 1
    for number in (1, 2):
        (own,) = named(spans, f"sends {number}")
        assert own.context.trace_id == request.get_span_context().trace_id
        assert own.parent
        assert own.parent.span_id in {span.context.span_id for span in process}


def test_every_kind_of_connection_records_the_context(site: StreamHarness, spans: InMemorySpanExporter) -> None:
    url = site.addresses["database_url"].replace("postgresql://", "postgresql+psycopg://")

    async def asynchronously() -> None:
        async with await psycopg.AsyncConnection.connect(site.addresses["database_url"]) as connection:
            await record_async(connection, event())
        engine = create_async_engine(url)
        async with engine.begin() as connection:
            await record_async(connection, event())
        await engine.dispose()

    engine = sqlalchemy.create_engine(url)
    with tracer().start_as_current_span("request") as request:
        site.record(event())
        with Session(engine) as session, session.begin():
            record(session, event())
        asyncio.run(asynchronously())
    engine.dispose()
    here = request.get_span_context()
    found = headers(site)
    assert [list(each) for each in found] == [["traceparent"]] * 4
    assert {each["traceparent"][:-3] for each in found} == {f"00-{here.trace_id:032x}-{here.span_id:016x}"}


def test_headers_of_the_users_stay_and_there_are_never_too_many(
    site: StreamHarness, spans: InMemorySpanExporter
) -> None:
    own, many = {"traceparent": "mine"}, {f"h{n}": "x" for n in range(MAX_HEADERS)}
    almost = {f"h{n}": "x" for n in range(MAX_HEADERS - 1)}
    state = trace.TraceState([("vendor", "1")])
    context = trace.SpanContext(1, 2, is_remote=True, trace_state=state)
    with trace.use_span(trace.NonRecordingSpan(context)):
        site.record(event(headers=own), event(headers=many), event(headers=almost), event(headers={"a": "b"}))
    site.record(event())
    traceparent = f"00-{1:032x}-{2:016x}-00"
    assert headers(site) == [
        own, many, almost | {"traceparent": traceparent},
        {"a": "b", "traceparent": traceparent, "tracestate": "vendor=1"}, {},
    ]  # fmt: skip


class Broken(SpanProcessor):
    """Fails wherever it is asked."""

    def on_start(self, *_: Any, **__: Any) -> None:
        raise RuntimeError("broken")

    def on_end(self, *_: Any) -> None:
        raise RuntimeError("broken")


@pytest.mark.parametrize("what", ["processor", "propagator", "provider"])
def test_broken_tracing_breaks_no_work(
    site: StreamHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, what: str
) -> None:
    from opentelemetry.trace.propagation import tracecontext

    provider = TracerProvider()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", object() if what == "provider" else provider)
    monkeypatch.setattr(otel, "_muted_until", 0.0)
    shop, applied = Consumer("shop", topics=[TOPIC]), []
    shop.on("credited")(lambda event, session: applied.append(event.id))
    context = trace.SpanContext(1, 2, is_remote=True)

    def fail(*_: Any, **__: Any) -> None:
        raise RuntimeError("broken")

    if what == "propagator":
        monkeypatch.setattr(tracecontext.TraceContextTextMapPropagator, "inject", fail)
        monkeypatch.setattr(tracecontext.TraceContextTextMapPropagator, "extract", fail)
    with trace.use_span(trace.NonRecordingSpan(context)):
        site.record(recorded := event(headers={"traceparent": f"00-{1:032x}-{2:016x}-00"}), event())
    if what == "processor":
        provider.add_span_processor(Broken())
    site.relay().run_once()
    consume(site, shop, 2)
    assert applied[0] == recorded.id
    assert len(applied) == 2
    told = [record for record in caplog.records if getattr(record, "action", None) == "tracing_failed"]
    assert len(told) in ((0, 1) if what == "processor" else (1,)), "once a minute, if the SDK does not"


def test_a_part_that_is_refused_has_a_span_that_says_so(site: StreamHarness, spans: InMemorySpanExporter) -> None:
    site.redis.set(site.key(), "x")
    site.record(event())
    site.relay().run_once()
    (publish, *_) = named(spans, f"publish {TOPIC}")
    assert publish.attributes
    assert publish.attributes["error.type"] == "WRONGTYPE"
    assert publish.status.status_code is StatusCode.ERROR


#: Spans are written when their process ends, and no sooner.
SHOP = """
from consumer import Consumer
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


def test_processes_of_a_consumer_export_their_last_spans(site: StreamHarness, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    site.record(*(event() for _ in range(5)))
    site.relay().run_once()
    environment = {
        "DATABASE_URL": site.addresses["database_url"], "REDIS_URL": site.addresses["redis_url"],
        "OUTBOX_KEY_PREFIX": site.addresses["key_prefix"], "PYTHONPATH": f"{ROOT}:{tmp_path}",
    }  # fmt: skip
    command = [sys.executable, "-m", "consumer", "run", "shop:shop", "--processes", "2"]
    with subprocess.Popen(
        command, env=os.environ | environment, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            eventually(lambda: site.effects == 5)
            process.terminate()
            out, log = process.communicate(timeout=30)
        finally:
            process.kill()
    assert out.count(f'"name": "process {TOPIC}"') == 5
    assert "threads_before_fork" not in log


def test_errors_of_the_publishing_go_through(spans: InMemorySpanExporter) -> None:
    @otel.traced
    def publish(transport: object, parts: object) -> Callable[..., object]:
        raise TransportError("no", "NO")

    with pytest.raises(TransportError, match="no"):
        publish(None, [])


def test_nothing_is_imported_where_nobody_traces() -> None:
    """redis-py imports OpenTelemetry where it is installed, so it is kept from that."""
    program = """
import sys
class No:
    def find_spec(self, name, *_):
        if name.partition(".")[0] == "opentelemetry":
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, No())
from outbox.telemetry import tracing as otel
import outbox.relay, consumer.worker
assert otel.current() == {}
with otel.handling("c", [], str):
    pass
assert otel.traced(lambda transport, parts: parts)(None, 1) == 1
otel.flush()
assert not [name for name in sys.modules if name.startswith("opentelemetry")]
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)
