"""Read the tables of a branch's schema files as SQLAlchemy metadata.

This is not a general SQL parser. It reads only the files in ``migrations/``, and relies on their layout:

* A statement starts in the first column. Each column and constraint of a table starts a line, indented by four spaces.
* The first paragraph of the comment above a table describes it, and becomes its ``info["doc"]``.
* The comment after a column, which may continue on further indented lines, becomes its ``doc``. So does a
  ``COMMENT ON COLUMN``.

Partitions, CHECK constraints, the storage options of tables and columns, and Alembic's version table are left out.
"""

from __future__ import annotations

import re
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, INT8MULTIRANGE, JSONB
from sqlalchemy.types import TypeEngine, UserDefinedType

from outbox.postgres.schema import Branch, migrations_path

_TABLE: Final = re.compile(
    r"^(?P<comment>(?:--.*\n)*)"
    r"CREATE (?P<unlogged>UNLOGGED )?TABLE (?P<name>\w+) \("
    r"(?P<body>(?:\n .*)+)\n\)"
    r"(?: PARTITION BY (?P<partitioning>.+);)?",
    re.MULTILINE,
)
_COLUMN: Final = re.compile(
    r'"?(?P<name>\w+)"? +(?P<type>\w+)(?P<array>\[\])?'
    r"(?P<not_null> +NOT NULL)?"
    r"(?P<identity> +GENERATED ALWAYS AS IDENTITY)?"
    r"(?: +DEFAULT (?P<default>\S+))?,"
    r"(?P<comment>(?:\s+--.*)*)"
)
_KEY: Final = re.compile(r"CONSTRAINT (?P<name>\w+) (?P<kind>PRIMARY KEY|UNIQUE) \((?P<columns>.+?)\)")
_INDEX: Final = re.compile(
    r"CREATE (?P<unique>UNIQUE )?INDEX (?P<name>\w+) ON (?P<table>\w+)"
    r"(?: USING (?P<method>\w+))?"
    r" \((?P<elements>.+?)\)"
    r"(?: WITH \((?P<parameter>\w+) = (?P<value>\w+)\))?"
    r"(?: WHERE (?P<condition>.+))?;"
)
_COLUMN_COMMENT: Final = re.compile(r"^COMMENT ON COLUMN (\w+)\.(\w+) IS\s+'(.+)';", re.MULTILINE)


class _Named(UserDefinedType[str]):
    """A PostgreSQL type that SQLAlchemy has no class for."""

    cache_ok = True

    def __init__(self, name: str) -> None:
        self.name = name

    def get_col_spec(self, **_kw: object) -> str:
        return self.name


_TYPES: Final[dict[str, TypeEngine[Any]]] = {
    "bigint": sa.BigInteger(),
    "boolean": sa.Boolean(),
    "bytea": sa.LargeBinary(),
    "int8multirange": INT8MULTIRANGE(),
    "integer": sa.Integer(),
    "jsonb": JSONB(none_as_null=True),  # the outbox refuses a JSON null as an event's headers
    "pg_snapshot": _Named("pg_snapshot"),
    "text": sa.Text(),
    "timestamptz": sa.DateTime(timezone=True),
    "uuid": sa.Uuid(),
    "xid8": _Named("xid8"),
}


def read_script(branch: Branch) -> str:
    """Return ``schema.sql`` and the files that continue it."""
    directory = migrations_path() / branch
    files = sorted(directory.glob("*.sql"), key=lambda file: (file.name != "schema.sql", file))
    return "\n".join(file.read_text(encoding="utf-8") for file in files)


def read_metadata(branch: Branch, schema: str) -> sa.MetaData:
    """Return the branch's tables, with their keys and indexes, in `schema`."""
    script = read_script(branch)
    metadata = sa.MetaData(schema=schema)
    tables = {}
    for found in _TABLE.finditer(script):
        if found["name"] != f"{branch}_schema_version":
            tables[found["name"]] = _table(found, metadata)
    for statement in re.findall(r"^CREATE (?:UNIQUE )?INDEX [^;]+;", script, re.MULTILINE):
        found = _match(_INDEX, _one_line(statement))
        tables[found["table"]].append_constraint(_index(found))
    for table, name, comment in _COLUMN_COMMENT.findall(script):
        column = tables[table].columns[name]
        column.comment = comment
        column.doc = comment
    return metadata


def _table(found: re.Match[str], metadata: sa.MetaData) -> sa.Table:
    first_paragraph = found["comment"].partition("\n--\n")[0]
    table = sa.Table(
        found["name"],
        metadata,
        prefixes=["UNLOGGED"] if found["unlogged"] else [],
        postgresql_partition_by=found["partitioning"],
        info={"doc": _comment_text(first_paragraph)},
    )
    for entry in re.split(r"\n {4}(?=\S)", found["body"])[1:]:
        if key := _KEY.match(entry):
            kind = sa.UniqueConstraint if key["kind"] == "UNIQUE" else sa.PrimaryKeyConstraint
            table.append_constraint(kind(*key["columns"].split(", "), name=key["name"]))
        elif not entry.startswith(("CONSTRAINT ", "--")):
            table.append_column(_column(_match(_COLUMN, entry)))
    return table


def _column(found: re.Match[str]) -> sa.Column[Any]:
    kind = _TYPES[found["type"]]
    if found["array"]:
        kind = ARRAY(kind)
    options: dict[str, Any] = {"nullable": not found["not_null"], "doc": _comment_text(found["comment"]) or None}
    if found["identity"]:
        return sa.Column(found["name"], kind, sa.Identity(always=True), **options)
    if found["default"]:
        options["server_default"] = sa.text(found["default"])
    return sa.Column(found["name"], kind, autoincrement=False, **options)  # or an integer key would be a SERIAL


def _index(found: re.Match[str]) -> sa.Index:
    elements = re.split(r", (?![^(]*\))", found["elements"])  # not between a function's arguments
    options: dict[str, Any] = {}
    if found["method"]:
        options["postgresql_using"] = found["method"]
    if found["parameter"]:
        options["postgresql_with"] = {found["parameter"]: found["value"]}
    if found["condition"]:
        options["postgresql_where"] = found["condition"]
    expressions = [each if each.isidentifier() else sa.text(each) for each in elements]
    return sa.Index(found["name"], *expressions, unique=bool(found["unique"]), **options)


def _match(pattern: re.Pattern[str], text: str) -> re.Match[str]:
    found = pattern.fullmatch(text)
    if found is None:
        raise ValueError(f"a schema file has a definition in an unsupported form: {text}")
    return found


def _comment_text(comment: str) -> str:
    return _one_line(re.sub(r"^\s*--", "", comment, flags=re.MULTILINE))


def _one_line(text: str) -> str:
    return " ".join(text.split())
