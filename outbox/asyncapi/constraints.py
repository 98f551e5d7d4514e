"""Relax the keywords of a generated schema that a valid payload can violate.

The libraries copy a constraint on a Python value to its JSON form, for which it may not hold.
"""

from __future__ import annotations

import re

from outbox.asyncapi.generators import Schema

#: The syntax that means the same in Python, in Rust and in JSON Schema, whose dialect is ECMA 262.
_PORTABLE_PATTERN = re.compile(
    r"""(?:
        [^\\(\[\]{}]
      | \\[\^$\\.*+?()\[\]{}|/nrt]                            # not \w or \d, which are ASCII only in ECMA 262
      | \((?!\?) | \(\?[:=!]                                  # no flags or named groups
      | \[ (?:[^\\\[\]] | \\[-\^$\\.*+?()\[\]{}|/nrt])+ \]
      | \{ [0-9]+ (?:,[0-9]*)? \}
    )*""",
    re.VERBOSE,
)
#: Formats of text whose length is not that of the value.
_ENCODINGS = ("base64", "base64url", "binary")
#: Unlike the libraries, JSON Schema allows no sign or fraction in a duration, no ``|`` in a URL, and only ASCII in an
#: email address.
_STRICTER_FORMATS = ("duration", "email", "uri")


def relax(schema: Schema) -> None:
    """Change a schema in place, but not its subschemas."""
    _relax_format(schema)
    _relax_patterns(schema)
    if schema.get("multipleOf", 1) % 1:  # in binary floating point, 0.07 is no multiple of 0.01
        schema["x-multipleOf"] = schema.pop("multipleOf")
    if "oneOf" in schema and "anyOf" not in schema:  # a discriminator function may choose among overlapping classes
        schema["anyOf"] = schema.pop("oneOf")


def _relax_format(schema: Schema) -> None:
    format = schema.get("format")
    if format in _ENCODINGS:
        schema.pop("minLength", None)
        schema.pop("maxLength", None)
    elif format in _STRICTER_FORMATS:
        schema["x-format"] = schema.pop("format")
    elif format == "decimal":  # the field may hold an integer, such as the sum of no values
        schema["type"] = ["string", "number"]


def _relax_patterns(schema: Schema) -> None:
    if not _PORTABLE_PATTERN.fullmatch(schema.get("pattern", "")):
        schema["x-pattern"] = schema.pop("pattern")
    if not all(map(_PORTABLE_PATTERN.fullmatch, schema.get("patternProperties", ()))):
        schema["x-patternProperties"] = schema.pop("patternProperties")
