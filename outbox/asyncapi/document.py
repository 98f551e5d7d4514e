"""Build an AsyncAPI 3.0 document from the declarations and consumers of some modules.

A topic is a channel, an event type is one of its messages, and a consumer has a ``receive`` operation for each topic.
There are no ``send`` operations, because a declaration does not show who records the event.
Everything is added in sorted order, so that the document does not depend on the order of definitions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import ModuleType
from typing import Any
from urllib.parse import quote

from outbox.asyncapi.schemas import payload_schema, unused_name
from outbox.envelope.event_type import EventType
from outbox.envelope.payload_types import UNTYPED
from outbox.errors import SettingsError
from outbox.extension import ConsumerDescription, HandlerDescription, consumer_extension

_Object = dict[str, Any]
#: A declaration, and the variable or consumer in which it was found.
_Found = tuple[EventType[Any], str]
#: AsyncAPI 3.0, "Components Object".
_NOT_IN_COMPONENT_KEY = re.compile(r"[^A-Za-z0-9._-]")


def build_document(modules: Mapping[str, ModuleType]) -> _Object:
    """Return the document of some modules, given by name.

    Raises:
        SettingsError: A module has neither declarations nor consumers, two declarations conflict, two consumers have
            one name, or a payload type has no schema.
    """
    declarations, consumers = _collect(modules)
    document = _Document()
    for declaration, origin in sorted(declarations, key=lambda found: (found[0].topic, found[0].type, found[1])):
        document.declare(declaration, origin)
    for consumer in sorted(consumers, key=lambda consumer: consumer.name):
        document.add_consumer(consumer)
    return {
        "asyncapi": "3.0.0",
        "info": {"title": ", ".join(sorted(modules)), "version": "unversioned"},
        "channels": dict(sorted(document.channels.items())),
        "operations": document.operations,
        "components": {"messages": document.declared_messages()},
    }


def _collect(modules: Mapping[str, ModuleType]) -> tuple[list[_Found], list[ConsumerDescription]]:
    """Return what the modules' variables hold, and the declarations that those consumers use."""
    extension = consumer_extension()
    declarations: list[_Found] = []
    consumers: dict[str, ConsumerDescription] = {}
    first_variables: dict[str, tuple[object, str]] = {}
    for module_name, module in sorted(modules.items()):
        is_empty = True
        for name, value in list(vars(module).items()):
            origin = f"{module_name}:{name}"
            if issubclass(type(value), EventType):  # `isinstance` would evaluate a lazy object
                declarations.append((value, origin))
                is_empty = False
            elif consumer := extension.describe_consumer(value):
                first, first_origin = first_variables.setdefault(consumer.name, (value, origin))
                if first is not value:
                    raise SettingsError(
                        f"{first_origin} and {origin} are two consumers named {consumer.name!r}; "
                        "rename one, or describe them in separate documents"
                    )
                consumers[consumer.name] = consumer
                declarations += [(declaration, origin) for declaration in consumer.declarations]
                is_empty = False
        if is_empty:
            # Include the path: an installed module may shadow the user's.
            raise SettingsError(
                f"{module_name} ({getattr(module, '__file__', None)}) has no EventType or Consumer at its top level; "
                "name each module that has one, because submodules are not searched"
            )
    return declarations, list(consumers.values())


class _Document:
    """The channels and operations. All declarations must be added before the first consumer.

    Names of topics and consumers have no colon or asterisk, so the keys that are joined with them are unique.
    """

    def __init__(self) -> None:
        self.channels: dict[str, _Object] = {}
        self.operations: dict[str, _Object] = {}
        self._origins: dict[tuple[str, str], str] = {}

    def declare(self, declaration: EventType[Any], origin: str) -> None:
        """Add a message. Declarations with equal schemas agree, even if each service has its own class."""
        topic = declaration.topic
        type = declaration.type
        message = {"name": type, **_content(declaration.payload, topic, type, origin)}
        first_origin = self._origins.setdefault((topic, type), origin)
        if self._messages(topic).setdefault(type, message) != message:
            raise SettingsError(
                f"{first_origin} and {origin} declare {type!r} on topic {topic!r} with different payloads; "
                "share one declaration, or give each payload its own type"
            )

    def declared_messages(self) -> dict[str, _Object]:
        """Return a reference to each declared message. A renderer omits the messages that only a channel lists."""
        references: dict[str, _Object] = {}
        for topic, type in self._origins:
            key = unused_name(_NOT_IN_COMPONENT_KEY.sub("_", f"{topic}.{type}"), references)
            references[key] = {"$ref": _reference("channels", topic, "messages", type)}
        return references

    def add_consumer(self, consumer: ConsumerDescription) -> None:
        received: dict[str, list[str]] = {topic: [] for topic in sorted(consumer.topics)}
        for topic, type in self._origins:
            if topic in received and consumer.handles(topic, type):
                received[topic].append(type)
        for handler in sorted(consumer.handlers, key=lambda handler: (handler.type or "", handler.topics)):
            for channel in self._undeclared_channels(consumer, handler):
                key = self._add_undeclared(channel, consumer, handler)
                received.setdefault(channel, []).append(key)
        for channel, keys in received.items():
            self._messages(channel)  # a topic is listed even if none of its types is known
            self.operations[f"{consumer.name}:{channel}"] = {
                "action": "receive",
                "channel": {"$ref": _reference("channels", channel)},
                "messages": [{"$ref": _reference("channels", channel, "messages", key)} for key in keys],
                "tags": [{"name": consumer.name}],
            }

    def _undeclared_channels(self, consumer: ConsumerDescription, handler: HandlerDescription) -> list[str]:
        """Return the channels in which a handler needs a message of its own."""
        if handler.type is None:
            return handler.topics
        if any((topic, handler.type) in self._origins for topic in handler.topics):
            return []
        if len(handler.topics) <= 1:
            return handler.topics
        channel = f"{consumer.name}:*"
        description = f"The handlers of these types name no topic. The consumer reads {', '.join(consumer.topics)}."
        self.channels.setdefault(channel, {"address": None, "description": description, "messages": {}})
        return [channel]

    def _add_undeclared(self, channel: str, consumer: ConsumerDescription, handler: HandlerDescription) -> str:
        """Add a message for this consumer alone, because another may expect other fields, and return its key."""
        messages = self._messages(channel)
        key = unused_name(f"{consumer.name}:{handler.type or '*'}", messages)
        message: _Object
        if handler.type is None:
            message = {"summary": f"Any type that {consumer.name} neither ignores nor has another handler for."}
        else:
            message = {"name": handler.type, "summary": f"Not declared. This is what {consumer.name} expects."}
        messages[key] = message | _content(handler.payload, channel, key, f"consumer {consumer.name}")
        return key

    def _messages(self, channel: str) -> dict[str, _Object]:
        """Return a channel's messages. A channel that does not exist yet is added as a topic."""
        self.channels.setdefault(channel, {"address": channel, "messages": {}})
        messages: dict[str, _Object] = self.channels[channel]["messages"]
        return messages


def _content(kind: Any, channel: str, key: str, origin: str) -> _Object:
    """Return the fields of a message that its payload type determines."""
    if kind in UNTYPED:
        return {}
    if kind is bytes:  # each event has its own content type
        return {"payload": {"type": "string", "format": "binary"}}
    location = _reference("channels", channel, "messages", key, "payload")
    try:
        schema = payload_schema(kind, location)
    except Exception as error:  # the libraries also run the application's schema hooks
        raise SettingsError(f"{origin}: cannot generate the JSON Schema of {kind!r}: {error}") from error
    return {"contentType": "application/json", "payload": schema}


def _reference(*path: str) -> str:
    """Return a JSON Pointer as a URI fragment (RFC 6901, sections 3 and 6)."""
    escaped = [part.replace("~", "~0").replace("/", "~1") for part in path]
    return "#/" + quote("/".join(escaped), safe="/:*")
