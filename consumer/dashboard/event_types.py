"""Which of a topic's consumers handle or ignore each event type, according to their reports.

A team reads this to decide whether it can stop recording a type. A consumer is therefore left out of a row only if a
running worker has just reported that it has no handler for that type.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from consumer.handlers.table import CATCH_ALL
from outbox.diagnostics.models import Status
from outbox.text.formatting import format_duration
from outbox.transport import topic_of
from outbox.transport.reports import ConsumerStatus


@dataclass(frozen=True, slots=True)
class Reader:
    """What is known about the types of one consumer of a topic.

    Attributes:
        doubt: A label that says why its types are unknown or may be out of date. Empty if they are current.
        notes: Sentences that explain the doubt, and the other limits of its lists.
    """

    name: str
    doubt: str = ""
    notes: Sequence[str] = ()
    handled: frozenset[str] = frozenset()
    ignored: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class TypeRow:
    """The consumers of one type. Each is in at most one list.

    Attributes:
        type: None stands for every type that has no row of its own.
        catch_all: The consumers whose catch-all handler receives it.
        unknown: The consumers that may handle it.
    """

    type: str | None
    handled: list[Reader] = field(default_factory=list)
    catch_all: list[Reader] = field(default_factory=list)
    ignored: list[Reader] = field(default_factory=list)
    unknown: list[Reader] = field(default_factory=list)


def readers(status: Status, topic: str) -> list[Reader]:
    """Return every consumer that has a group on the topic or subscribes to it, sorted by name.

    The status of a foreign topic omits other services' consumers, so a last entry stands for them.
    """
    consumers = {consumer.name: consumer for consumer in status.consumers}
    names = {consumer.name for consumer in status.consumers if topic in consumer.topics}
    streams = [stream for stream in status.streams if topic_of(stream.stream) == topic]
    names.update(group.name for stream in streams for group in stream.groups)
    if status.redis_error:
        listed = [Reader(name, "Redis unavailable") for name in sorted(names)]
    else:
        listed = [_reader(consumers.get(name) or ConsumerStatus(name, []), topic) for name in sorted(names)]
    is_foreign = bool(streams) and all(stream.is_foreign for stream in streams)
    if is_foreign or not status.has_outbox:
        note = "This database does not publish the topic. Only the producer's dashboard lists all of its consumers."
        listed.append(Reader("other services", "not listed", [note]))
    return listed


def _reader(consumer: ConsumerStatus, topic: str) -> Reader:
    name = consumer.name
    if consumer.reported_seconds is None:
        note = f"Redis has no report from {name}. A running worker writes one within seconds."
        return Reader(name, "no report", [note])
    if consumer.is_name_shared or consumer.is_refused:
        note = f"Workers on several databases run as {name}, and its report describes only one of them."
        return Reader(name, "shared name", [note])
    if consumer.has_left(topic):
        note = f"{name} still has a group on this topic, but its last report does not list the topic."
        return Reader(name, "unsubscribed", [note])
    if consumer.handled_types is None or consumer.ignored_types is None:
        note = f"The last report from {name} lists no types. A running worker replaces it within seconds."
        return Reader(name, "incomplete report", [note])
    doubt = ""
    notes = []
    if not (consumer.is_running and consumer.is_current):
        doubt = "old report"
        stopped = "" if consumer.is_running else " and has no running worker"
        age = format_duration(consumer.reported_seconds)
        notes.append(f"{name} last reported {age} ago{stopped}. Its handlers may have changed since.")
    if other_topics := sorted(set(consumer.topics) - {topic}):
        notes.append(
            f"{name} also reads {', '.join(other_topics)}. Its report does not say which topic each handler is for, so "
            "it may handle some of these types only on another topic."
        )
    ignored = consumer.ignored_in(topic)
    return Reader(name, doubt, notes, frozenset(consumer.handled_types) - ignored, ignored)


def type_rows(consumers: Sequence[Reader]) -> list[TypeRow]:
    """Return a row for each type that a consumer names, sorted by type, and a last row for all other types."""
    types = {type for reader in consumers for type in reader.handled | reader.ignored} - {CATCH_ALL}
    return [_row(type, consumers) for type in (*sorted(types), None)]


def _row(type: str | None, consumers: Sequence[Reader]) -> TypeRow:
    """Follows the precedence of `consumer.handlers.table.HandlerTable.find`."""
    row = TypeRow(type)
    for reader in consumers:
        if type in reader.handled:
            row.handled.append(reader)
        elif type in reader.ignored or CATCH_ALL in reader.ignored:
            row.ignored.append(reader)
        elif CATCH_ALL in reader.handled:
            row.catch_all.append(reader)
        elif reader.doubt:
            row.unknown.append(reader)
    return row
