"""The arguments of `Consumer.keep_copy`."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from psycopg import sql

from outbox.errors import SettingsError
from outbox.postgres.drivers import is_instance

#: As in ``outbox_record_changes``.
_RENAMED: Final = re.compile(r"(.+) as (.+)", re.IGNORECASE | re.DOTALL)
#: PostgreSQL truncates longer names, so such a field would never match.
_MAX_NAME_BYTES: Final = 63


@dataclass(frozen=True, slots=True, eq=False)
class KeptCopy:
    """A table that is kept equal to a recorded table.

    Attributes:
        table: Its name as in SQL.
        fields: The field of each listed column. None if every column has the field of the same name.
        all_copies: The consumer's own list, which also has the copies that are defined later.
    """

    table: str
    topic: str
    type: str
    fields: Mapping[str, str] | None = None
    all_copies: Sequence[KeptCopy] = dataclasses.field(default=(), repr=False)

    @classmethod
    def of(
        cls, table: object, topic: str, type: str, columns: Iterable[str] | None, all_copies: Sequence[KeptCopy] = ()
    ) -> KeptCopy:
        """Check the arguments of `Consumer.keep_copy`, or raise SettingsError."""
        if not isinstance(type, str) or not type:
            raise SettingsError(
                f"type must be the name that the producer passed to outbox_record_changes, got {type!r}"
            )
        if type.endswith((".saved", ".deleted")):
            raise SettingsError(f"type {type!r} must omit the suffix, which events add")
        return cls(_name_of(table), topic, type, None if columns is None else _fields_of(columns), all_copies)

    @property
    def saved_type(self) -> str:
        return f"{self.type}.saved"

    @property
    def types(self) -> tuple[str, str]:
        return self.saved_type, f"{self.type}.deleted"

    def check_beside(self, copies: Sequence[KeptCopy]) -> None:
        """Raise SettingsError unless this copy fits a consumer's other copies."""
        for other in copies:
            if other.table == self.table:
                raise SettingsError(f"table {self.table} is already a copy of topic {other.topic}")
            if other.topic == self.topic:
                raise SettingsError(f"topic {self.topic} already has the copy {other.table}; use a second consumer")


def _name_of(table: Any) -> str:
    """Return the name of a table or model as in SQL."""
    if isinstance(table, str) and table:
        return table
    table = getattr(table, "__table__", table)
    if is_instance(table, "sqlalchemy", "TableClause"):
        return sql.Identifier(*filter(None, (table.schema, table.name))).as_string(None)
    if name := getattr(getattr(table, "_meta", None), "db_table", None):
        is_quoted = name.startswith('"') and name.endswith('"')  # as in Django's quote_name
        return str(name) if is_quoted else f'"{name}"'
    raise SettingsError(f"table must be a name, a SQLAlchemy table or mapped class, or a Django model, got {table!r}")


def _fields_of(columns: Iterable[str]) -> dict[str, str]:
    if isinstance(columns, str | Mapping) or not isinstance(columns, Iterable):
        raise SettingsError(f'columns must be a list such as ["name", "cents AS price"], got {columns!r}')
    fields: dict[str, str] = {}
    for listed in columns:
        if not isinstance(listed, str) or not listed:
            raise SettingsError(f'each column must be "name" or "field AS column", got {listed!r}')
        renamed = _RENAMED.fullmatch(listed)
        field, column = renamed.groups() if renamed else (listed, listed)
        if column in fields or field in fields.values():
            raise SettingsError(f"{listed!r} repeats a column or a field")
        if len(field.encode()) > _MAX_NAME_BYTES:
            raise SettingsError(f"the field {field!r} is longer than {_MAX_NAME_BYTES} bytes")
        fields[column] = field
    return fields
