"""Recognize what a handler's SQL does to its transaction, from the text alone. A query may do more than it shows."""

from __future__ import annotations

import enum
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import compress, pairwise
from typing import Any

from psycopg import sql

from consumer.processing.sql.lexer import LexedStatement, split

#: Longer statements usually contain their values, so they do not repeat.
_MAX_CACHED_CHARACTERS = 4000
#: PostgreSQL truncates longer identifiers.
_MAX_NAME_BYTES = 63
_ENDS = re.compile(
    r"(commit|end|rollback(?!(\s+(work|transaction))?\s+to\b)|abort|prepare\s+transaction(?!\$|\s*(\(|as\b)))\b"
)
_SAVEPOINT = re.compile(
    r"""(?P<verb>savepoint|release|rollback) (?:(?:\s+(?:work|transaction))? \s+to)? (?:\s+savepoint)?
        (?: (?:\s+(?P<unicode>u&)|\s*) (?P<quoted>(?:"[^"]*")++) | \s+(?P<name>[^"\s]+) )""",
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
_UNICODE_ESCAPE = re.compile(r"\\(\\|(?:\+(?:0[0-9a-f]|10))?[0-9a-f]{4})", re.IGNORECASE)
_BEGINS = re.compile(r"(?P<begin>begin|start\s+transaction)\b|set\s+transaction\s[\w\s,]*?\bisolation\b")
#: The drivers replace these even in comments and constants.
_PLACEHOLDER = re.compile(r"%[%sbt]")
_ISOLATION = re.compile(r"serializable|repeatable\s+read")
_QUERY = re.compile(r"[(\s]*(select|with|values|table|show|fetch|explain)\b")
_WRITES = re.compile(
    r"""\binto\b | \bdelete\s+from\b | \bupdate[\s"]++\S+(?:\s+\S+){0,3}?[\s"]+set\b
        | \b(?:pg_notify|lowrite|lo_(?:creat|from_bytea|import|put|truncate|unlink)\w*)\s*\(""",
    re.VERBOSE,
)
_LOCKS = re.compile(r"\bfor\s+(?:no\s+)?(?:key\s+)?(?:update|share)\b|advisory_xact_lock")
_SETS = re.compile(r"(set|reset|lock|declare|move|close|prepare|deallocate|listen|unlisten|pragma)\b")
_READ_ONLY = re.compile(r"\bread\s+only\b")
#: Omits the transaction's characteristics, which cannot be changed back, and rare forms that name no setting.
_SET_LOCAL = re.compile(
    r"""set\s+local\s+ (?!transaction(?!_timeout) | names\b | xml\b | session\s+characteristics)
        (time\s+zone | session\s+authorization | [\w."]+)""",
    re.VERBOSE,
)
_SET_SESSION = re.compile(
    r"""(?:re)?set\s+ (?!local\b | all\b | constraints\b | transaction(?!_timeout) | names\b | xml\b)
        (?!session\s+characteristics) (?:session\s++(?!authorization))?
        (time\s+zone | session\s+authorization | [\w."]+)""",
    re.VERBOSE,
)
_TEMPORARY_TABLE = re.compile(
    r"""\bcreate\s+(?:\w+\s+)?temp\w*\s+table\s+(?:if\s+not\s+exists\s+)?(?:"?pg_temp"?\.)?
        ((?:"[^"]*")++ | [\w$]++) [^;]*\bon\s+commit\s+drop\b""",
    re.IGNORECASE | re.VERBOSE,
)
#: The body of DO is not read, so it always counts.
_OTHER_SESSION_STATE = re.compile(
    r"""(listen|prepare|load|discard|do)\b
        | (re)?set\s+(session\s+)?(all|names|xml|characteristics)\b
        | declare\b.*\bwith\s+hold\b
        | create\s+(\w+\s+){0,2}temp(orary)?\s(?!.*\bon\s+commit\s+drop\b)
        | create\b.*\bpg_temp\b
        | (select|with)\b.*\binto\s+((global|local)\s+)?(temp\s|temporary\s|pg_temp\b)""",
    re.DOTALL | re.VERBOSE,
)
_CALL = re.compile(r'\b(\w+)"?\s*\(')
_SET_CONFIG = re.compile(r"set_config\s*\(\s*'([\w.]+)'[^;]*?,\s*(true|false)\s*\)")
_SET_CONFIG_NAME = re.compile(r"set_config\s*\(\s*'([\w.]+)'\s*[,:]")
_SETTING_NAME = re.compile(r"[^\W\d][\w.]*")
_SETTING_NAMES = {"time zone": "timezone", "session authorization": "session_authorization", "schema": "search_path"}


class Effect(enum.IntEnum):
    """What a rollback of a statement would undo."""

    NONE = 0
    STATE = 1  # locks, cursors, or settings other than `ParsedSql.local_settings`
    ROW_LOCK = 2  # no table of the application was written; the catalogs may have been
    POSSIBLE_WRITE = 3  # the server was not asked, or cannot tell a write from a row lock
    WRITE = 4


@dataclass(frozen=True, slots=True)
class ParsedSql:
    """The properties of one or more statements. Unknown statements count as writes.

    Attributes:
        summary: The first words of the first statement that has an effect, without values.
        ends_transaction: The keyword with which a statement ends the transaction, if one does.
        control: For a single statement: ``savepoint``, ``release``, ``rollback`` (to a savepoint), ``begin``, or
            ``isolation`` for SET TRANSACTION.
        argument: The savepoint's name, or the isolation level if it is above READ COMMITTED.
        is_read_only: For ``begin`` and ``isolation``, whether it asks for a read-only transaction.
        calls: The functions that its queries and CALL statements name. `effect` ignores them.
        local_settings: The settings that it may change for the rest of the transaction.
        session_settings: The settings that it may change for the rest of the session.
        has_other_session_state: It may leave something in the session besides those settings and advisory locks, such
            as a temporary table.
        dropped_at_commit: The tables that it creates with ON COMMIT DROP.
        parts: For several statements that include transaction control, the text of each.
        unwinds: A statement releases a savepoint or rolls back to one.
        set_config_end: If further statements follow the last one that calls ``set_config``, their offset.
        takes_session_lock: It names a function that takes a session advisory lock.
        unlocks: It names a function that releases one.
    """

    summary: str
    effect: Effect = Effect.WRITE
    ends_transaction: str = ""
    control: str = ""
    argument: str = ""
    is_read_only: bool = False
    calls: frozenset[str] = frozenset()
    local_settings: tuple[str, ...] = ()
    session_settings: tuple[str, ...] = ()
    has_other_session_state: bool = False
    dropped_at_commit: tuple[str, ...] = ()
    parts: tuple[str, ...] = ()
    unwinds: bool = False
    set_config_end: int = 0
    takes_session_lock: bool = False
    unlocks: bool = False

    @property
    def is_plain(self) -> bool:
        """Whether `effect` and `calls` describe all that it does to the transaction and the session."""
        if self.control or self.parts or self.local_settings or self.session_settings:
            return False
        return not (self.dropped_at_commit or self.takes_session_lock or self.unlocks)


def text_of(query: Any, cursor: Any) -> str:
    """Return the SQL of anything that a psycopg or psycopg2 cursor executes."""
    if isinstance(query, str):
        return query
    if isinstance(query, bytes):
        return query.decode(errors="surrogateescape")  # reversible, whatever the client encoding
    if isinstance(query, getattr(sys.modules.get("string.templatelib"), "Template", ())):
        return _template_text(query, cursor)
    return str(query.as_string(cursor) if hasattr(query, "as_string") else query)


def _template_text(template: Any, cursor: Any) -> str:
    parts = []
    for part in template:
        if isinstance(part, str):
            parts.append(part)
        elif part.format_spec == "q":
            parts.append(text_of(part.value, cursor))
        elif part.format_spec in ("i", "l"):
            parts.append(sql.as_string(type(template)(part), cursor))
        else:  # a bound parameter, which may be large or have no text form
            parts.append("%s")
    return "".join(parts)


def parse(text: str, parameters: Any = None, *, backslash_escapes: bool = False) -> ParsedSql:
    """Read a string of SQL. Set `backslash_escapes` if the connection has ``standard_conforming_strings`` off."""
    read = _parse_cached if len(text) <= _MAX_CACHED_CHARACTERS else _parse
    parsed = read(text, backslash_escapes)
    if "set_config" in parsed.calls:
        return _with_set_config(parsed, text, parameters)
    return parsed


def parse_call(function: str) -> ParsedSql:
    """Describe a cursor's ``callproc``."""
    calls = frozenset(_CALL.findall(f"{function.lower()}("))
    return ParsedSql(
        "callproc",
        calls=calls,
        has_other_session_state="set_config" in calls,
        takes_session_lock=_names_session_lock(function),
        unlocks=names_unlock(function),
    )


def names_unlock(text: str) -> bool:
    """Whether SQL may release a session advisory lock. Constants count, because the body of DO is one."""
    return "advisory_unlock" in text.lower()


def _names_session_lock(text: str) -> bool:
    return "advisory_lock" in text.lower()


def with_parameters(parts: tuple[str, ...], parameters: Any) -> list[tuple[str, Any]] | None:
    """Pair each of `ParsedSql.parts` with its parameters. Return None if their number is wrong."""
    if not parameters or isinstance(parameters, Mapping):
        return [(part, parameters) for part in parts]
    pairs = []
    used = 0
    for part in parts:
        if count := _count_placeholders(part):
            pairs.append((part, parameters[used : used + count]))
            used += count
        else:  # without parameters, a driver leaves percent signs escaped
            pairs.append((part.replace("%%", "%"), None))
    return pairs if used == len(parameters) else None


def _count_placeholders(text: str) -> int:
    return sum(placeholder != "%%" for placeholder in _PLACEHOLDER.findall(text))


def _with_set_config(parsed: ParsedSql, text: str, parameters: Any) -> ParsedSql:
    """Add the effect of ``set_config``. Any argument may be a parameter, so each that looks like a name counts."""
    values = list(parameters.values() if isinstance(parameters, Mapping) else parameters or ())
    if parsed.set_config_end:
        text = text[: parsed.set_config_end]
        if isinstance(parameters, Mapping):
            values = [value for name, value in parameters.items() if f"%({name})" in text]
        else:
            values = values[: _count_placeholders(text)]
    text = text.lower()
    names = _SET_CONFIG_NAME.findall(text)
    has_unknown_name = len(names) < text.count("set_config")
    if has_unknown_name:
        names += [value.lower() for value in values if isinstance(value, str) and _SETTING_NAME.fullmatch(value)]
    flags = {word == "true" for word in re.findall(r"\b(true|false)\s*\)", text)}
    flags |= {value for value in values if isinstance(value, bool)}
    if names and flags == {True}:  # every candidate for the is_local argument is true
        return replace(parsed, local_settings=tuple(dict.fromkeys([*parsed.local_settings, *names])))
    lasting = (name for name in names if name not in parsed.local_settings)
    return replace(
        parsed,
        effect=max(parsed.effect, Effect.STATE),
        session_settings=(*parsed.session_settings, *lasting),
        has_other_session_state=parsed.has_other_session_state or (has_unknown_name and flags != {True}),
    )


def _parse(text: str, backslash_escapes: bool) -> ParsedSql:
    statements = split(text, backslash_escapes=backslash_escapes)
    if not statements:
        return ParsedSql("", Effect.NONE)
    codes = [each.code for each in statements]
    if ending := next(filter(None, map(_ENDS.match, codes)), None):
        return ParsedSql(_summary(ending.string), ends_transaction=" ".join(ending[1].upper().split()))
    controls = [_control(each) for each in statements]
    if len(statements) == 1 and controls[0]:
        return controls[0]
    effects = [Effect.NONE if control else _effect(code) for code, control in zip(codes, controls, strict=True)]
    configured = [name for name, is_local in _SET_CONFIG.findall(text.lower()) if is_local == "true"]
    calling = [code for code in codes if _QUERY.match(code) or code.startswith("call")]
    set_config_end = 0
    if "set_config" not in codes[-1]:
        set_config_end = max((each.end for each in statements if "set_config" in each.code), default=0)
    return ParsedSql(
        _summary(next(compress(codes, effects), codes[0])),
        max(effects),
        calls=frozenset(name for code in calling for name in _CALL.findall(code)),
        local_settings=(*_setting_names(_SET_LOCAL, codes), *configured),
        session_settings=_setting_names(_SET_SESSION, codes),
        has_other_session_state=any(map(_OTHER_SESSION_STATE.match, codes)),
        dropped_at_commit=_dropped_at_commit(statements),
        parts=_parts(text, statements) if any(controls) else (),
        unwinds=any(control.unwinds for control in controls if control),
        set_config_end=set_config_end,
        takes_session_lock=_names_session_lock(text),
        unlocks=names_unlock(text),
    )


_parse_cached = lru_cache(maxsize=1024)(_parse)


def _setting_names(pattern: re.Pattern[str], statements: list[str]) -> tuple[str, ...]:
    names = (" ".join(found[1].replace('"', "").split()) for found in map(pattern.match, statements) if found)
    return tuple(_SETTING_NAMES.get(name, name) for name in names)


def _dropped_at_commit(statements: list[LexedStatement]) -> tuple[str, ...]:
    """Return the names as they are written, since quoted ones keep their case and spaces."""
    return tuple(name for each in statements if "temp" in each.code for name in _TEMPORARY_TABLE.findall(each.spelling))


def _summary(code: str) -> str:
    words = re.match(r'(?:[a-z_"][\w."]*\s*){0,3}', code)
    return " ".join(words[0].split()) if words else ""


def _parts(text: str, statements: list[LexedStatement]) -> tuple[str, ...]:
    offsets = [0, *(each.end for each in statements[:-1]), len(text)]
    return tuple(text[start:end] for start, end in pairwise(offsets))


def _control(statement: LexedStatement) -> ParsedSql | None:
    """Read a statement that controls the transaction without ending it."""
    code = statement.code
    if savepoint := _SAVEPOINT.fullmatch(statement.spelling):
        verb = savepoint["verb"].lower()
        name = _savepoint_name(savepoint)
        return ParsedSql(_summary(code), Effect.NONE, control=verb, argument=name, unwinds=verb != "savepoint")
    if beginning := _BEGINS.match(code):
        level = _ISOLATION.search(code)
        return ParsedSql(
            _summary(code),
            Effect.NONE,
            control="begin" if beginning["begin"] else "isolation",
            argument=level[0] if level else "",
            is_read_only=bool(_READ_ONLY.search(code)),
        )
    return None


def _savepoint_name(savepoint: re.Match[str]) -> str:
    if quoted := savepoint["quoted"]:
        unquoted = quoted[1:-1].replace('""', '"')
        if savepoint["unicode"]:
            unquoted = _UNICODE_ESCAPE.sub(_unescape, unquoted)
        name = unquoted.encode(errors="replace")
    else:
        name = savepoint["name"].encode(errors="replace").lower()  # PostgreSQL folds only ASCII letters
    return name[:_MAX_NAME_BYTES].decode(errors="ignore")


def _unescape(escape: re.Match[str]) -> str:
    return "\\" if escape[1] == "\\" else chr(int(escape[1], 16))


def _effect(statement: str) -> Effect:
    if not _QUERY.match(statement):
        if _SET_LOCAL.match(statement):
            return Effect.NONE
        return Effect.STATE if _SETS.match(statement) else Effect.WRITE
    if _WRITES.search(statement):
        return Effect.WRITE
    return Effect.STATE if _LOCKS.search(statement) else Effect.NONE
