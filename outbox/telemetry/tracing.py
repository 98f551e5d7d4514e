"""OpenTelemetry tracing. The ``tracing`` extra installs the API; the application provides the SDK and exporters.

`outbox.record` stores the current span context in each event's ``traceparent`` and ``tracestate`` headers
(https://www.w3.org/TR/trace-context/). Spans for publishing and handling follow the messaging conventions
(https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/).

OpenTelemetry is used only if the application has imported it. Tracing failures never affect processing.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial, wraps
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, TypeVar

from outbox.envelope import MAX_HEADER_BYTES, MAX_HEADERS, Envelope, Run
from outbox.loggers import Logger
from outbox.telemetry.repeats import Throttle
from outbox.text.redaction import redact

if TYPE_CHECKING:
    from opentelemetry.trace import Span, SpanKind, Tracer

    _Context = tuple[str | None, str | None]  # traceparent and tracestate

_log = Logger("outbox.otel")

TRACEPARENT: Final = "traceparent"
TRACESTATE: Final = "tracestate"
#: Maximum links per span, matching the SDK's default limit.
MAX_LINKS: Final = 128

_failure_log = Throttle(60)


@contextmanager
def _suppress_errors() -> Iterator[None]:
    """Suppress exceptions, logging at most one per minute."""
    try:
        yield
    except Exception:
        if _failure_log.allows():
            _log.warning("tracing failed; processing continues", exc_info=True, extra={"action": "tracing_failed"})


# --- the context of an event -----------------------------------------------------------------------------------------


def current_headers() -> dict[str, str]:
    """Return the trace headers of the current span, or an empty dictionary without one."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return {}
    headers: dict[str, str] = {}
    with _suppress_errors():
        if trace.get_current_span().get_span_context().is_valid:
            from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

            TraceContextTextMapPropagator().inject(headers)
            if len(headers.get(TRACESTATE, "").encode()) > MAX_HEADER_BYTES:
                del headers[TRACESTATE]
    return headers


def merge_headers(headers: Mapping[str, str], context: Mapping[str, str]) -> Mapping[str, str]:
    """Add `context` to an event's headers, within the header limit. An existing trace context is preserved."""
    if not context or not headers.keys().isdisjoint((TRACEPARENT, TRACESTATE)):
        return headers
    return {**headers, **dict(islice(context.items(), max(0, MAX_HEADERS - len(headers))))}


# --- spans ------------------------------------------------------------------------------------------------------------


def is_traced() -> bool:
    """Return whether tracing is enabled. Call once per batch: OpenTelemetry reads the environment each time."""
    return _tracer() is not None


class HandlerSpan:
    """A span around a handler call. It is the parent of the handler's own spans and of the events that it records.

    A class, because `contextlib.contextmanager` fails on exceptions that are frozen dataclasses.

    Args:
        describe_error: Formats an error for the span as its class, a colon and a message. If it returns None, the
            span is not marked as failed.
    """

    def __init__(self, consumer: str, events: Sequence[Envelope], describe_error: Callable[[Any], str | None]) -> None:
        self._consumer, self._events, self._describe_error = consumer, events, describe_error
        self._span: Span | None = None
        self._detach: Callable[[], None] = lambda: None

    def __enter__(self) -> None:
        tracer, events = _tracer(), self._events
        if tracer is None:
            return
        with _suppress_errors():
            from opentelemetry import context
            from opentelemetry.trace import SpanKind, set_span_in_context

            ids = [str(event.id) for event in events]
            contexts = [(event.headers.get(TRACEPARENT), event.headers.get(TRACESTATE)) for event in events]
            group = {"messaging.consumer.group.name": self._consumer}
            self._span = _start_span(tracer, SpanKind.CONSUMER, events[0].topic, ids, contexts, group)
            self._detach = partial(context.detach, context.attach(set_span_in_context(self._span)))

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with _suppress_errors():
            if error is not None and (description := self._describe_error(error)) is not None:
                _mark_failed(self._span, lambda: description)
        with _suppress_errors():
            self._detach()
            if self._span is not None:
                self._span.end()


_Publish = TypeVar("_Publish", bound=Callable[..., Any])


def traced(publish: _Publish) -> _Publish:
    """Wrap `outbox.transport.Transport.publish` with a span for each part that has events."""

    @wraps(publish)
    def traced_publish(transport: Any, parts: Sequence[Any]) -> Any:
        tracer = _tracer()
        if tracer is None:
            return publish(transport, parts)
        spans: list[Span | None] = []
        with _suppress_errors():
            spans += [_start_publish_span(tracer, part.stream, part.runs) for part in parts]
        try:
            results = publish(transport, parts)
        except BaseException as error:
            for span in spans:
                _mark_failed(span, partial(_describe_publish_error, error))
            raise
        else:
            for span, result in zip(spans, results, strict=False):
                if isinstance(result, Exception):
                    _mark_failed(span, partial(_describe_publish_error, result))
            return results
        finally:
            for span in filter(None, spans):
                with _suppress_errors():
                    span.end()

    return traced_publish  # type: ignore[return-value]  # same signature


def _tracer() -> Tracer | None:
    """Return the tracer, or None if no provider is configured. Another library may have imported only the API."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return None
    with _suppress_errors():
        provider = trace.get_tracer_provider()
        if not isinstance(provider, (trace.ProxyTracerProvider, trace.NoOpTracerProvider)):
            return _cached_tracer(provider)
    return None


@lru_cache(maxsize=1)
def _cached_tracer(provider: Any) -> Tracer:
    tracer: Tracer = provider.get_tracer("outbox-consumer")
    return tracer


def _start_publish_span(tracer: Tracer, stream: str, runs: Sequence[Run]) -> Span | None:
    from opentelemetry.trace import SpanKind

    columns = [dict(zip(run.names, run.columns, strict=True)) for run in runs if len(run)]
    if not columns:
        return None  # only the publish marker advances
    contexts: list[_Context] = []
    for run in columns:
        absent = [None] * len(run["id"])
        contexts += zip(run.get(TRACEPARENT, absent), run.get(TRACESTATE, absent), strict=True)
    topic, _, lane = stream.partition(":")
    extra_attributes = {"messaging.destination.partition.id": lane} if lane else {}
    return _start_span(
        tracer,
        SpanKind.CLIENT,
        topic,
        [event_id for run in columns for event_id in run["id"]],
        contexts,
        extra_attributes,
    )


def _start_span(
    tracer: Tracer,
    kind: SpanKind,
    topic: str,
    ids: Sequence[str],
    contexts: Sequence[_Context],
    extra_attributes: Mapping[str, str],
) -> Span:
    """Start a span linked to the events' contexts. A context shared by all is its parent, unless a span is active."""
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, SpanKind, get_current_span, set_span_in_context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    propagator, links, parent = TraceContextTextMapPropagator(), list[Link](), None
    distinct = dict.fromkeys(contexts)
    for traceparent, tracestate in islice((context for context in distinct if context[0]), MAX_LINKS):
        carrier = {TRACEPARENT: traceparent or "", TRACESTATE: tracestate or ""}
        producer = get_current_span(propagator.extract(carrier, Context()))
        if producer.get_span_context().is_valid:
            links.append(Link(producer.get_span_context()))
            if len(distinct) == 1 and not get_current_span().get_span_context().is_valid:
                parent = set_span_in_context(producer)
    name, operation = ("process", "process") if kind is SpanKind.CONSUMER else ("publish", "send")
    attributes: dict[str, str | int] = {
        "messaging.system": "redis",
        "messaging.operation.name": name,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
        **({"messaging.message.id": ids[0]} if len(ids) == 1 else {"messaging.batch.message_count": len(ids)}),
        **extra_attributes,
    }
    return tracer.start_span(f"{name} {topic}", parent, kind, attributes, links)


def _describe_publish_error(error: BaseException) -> str:
    return f"{getattr(error, 'code', None) or type(error).__name__}: {error}"


def _mark_failed(span: Span | None, describe_error: Callable[[], str]) -> None:
    with _suppress_errors():
        if span is not None:
            from opentelemetry.trace import Status, StatusCode

            text = redact(describe_error())
            span.set_attribute("error.type", text.partition(":")[0])
            span.set_status(Status(StatusCode.ERROR, text))
