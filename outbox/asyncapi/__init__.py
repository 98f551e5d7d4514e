"""The document that ``outbox asyncapi`` prints.

* `document`: the channels, messages and operations of some modules' declarations and consumers.
* `schemas`: a payload type's schema, in AsyncAPI's dialect.
* `constraints`: the keywords that a valid payload could violate.
* `generators`: the JSON Schemas that msgspec and pydantic generate.
"""
