"""Divide a string of SQL into statements, by the rules in "Lexical Structure" of the PostgreSQL manual."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

#: Every character outside ASCII is a letter to PostgreSQL, including those that Python counts as spaces.
_SPACES = " \t\n\r\f\v"
_LETTER = r"(?:[A-Za-z_]|[^\x00-\x7f])"
_OUTSIDE_WORD = r"(?<![\w$])(?<![^\x00-\x7f])"
_IDENTIFIER = re.compile(r'(?:"[^"]*")++')
_ESCAPED_PART = r"'(?:[^'\\]++|\\.|'')*+'"
#: A constant that continues on another line still has its backslash escapes.
_ESCAPED = rf"{_ESCAPED_PART}(?:[ \t\f\v]*+(?:--[^\n\r]*+)?[\n\r](?:\s|--[^\n\r]*+)*+{_ESCAPED_PART})*+"
#: By whether a backslash is an escape in an ordinary constant. The lookahead only makes the search faster.
_TOKENS = {
    backslash_escapes: re.compile(
        rf"""(?=[-;/"'$eE]) (?: ; | --[^\n\r]* | /\* | {_IDENTIFIER.pattern} | {constant}
            | {_OUTSIDE_WORD} (?: [eE]{_ESCAPED} | (?P<tag>\$(?:{_LETTER}(?:{_LETTER}|\d)*+)?\$) .*? (?P=tag) ))""",
        re.ASCII | re.DOTALL | re.VERBOSE,
    )
    for backslash_escapes, constant in ((False, "'[^']*'"), (True, _ESCAPED))
}
_COMMENT_DELIMITER = re.compile(r"/\*|\*/")
_ROUTINE_BODY = re.compile(r"create\s+(?:or\s+replace\s+)?(?:function|procedure)\b.*?\bbegin\s+atomic\b(.*)", re.DOTALL)


class LexedStatement(NamedTuple):
    """One statement of a string.

    Attributes:
        spelling: Its text without comments, and with empty string constants.
        code: The same in lower case, and with each quoted identifier reduced to one word.
        end: The offset in the string that follows its semicolon.
    """

    spelling: str
    code: str
    end: int


def split(text: str, *, backslash_escapes: bool = False) -> list[LexedStatement]:
    """Return the statements that are not empty.

    Args:
        backslash_escapes: The connection has ``standard_conforming_strings`` off.
    """
    statements = []
    unfinished = ""
    for segment, end in _segments(text, _TOKENS[backslash_escapes]):
        spelling = (unfinished + segment).strip(_SPACES)
        code = _IDENTIFIER.sub(_as_one_word, spelling).lower()
        unfinished = ""
        if end < len(text) and _is_inside_definition(code):
            unfinished = spelling + ";"
        elif code:
            statements.append(LexedStatement(spelling, code, end))
    return statements


def _segments(text: str, tokens: re.Pattern[str]) -> Iterator[tuple[str, int]]:
    """Yield the spelling and the end of each stretch between semicolons."""
    pieces = []
    position = 0
    while match := tokens.search(text, position):
        pieces.append(text[position : match.start()])
        token = match[0]
        position = match.end()
        if token == ";":
            yield "".join(pieces), position
            pieces = []
        elif token.startswith("/*"):
            position = _end_of_comment(text, position)
            pieces.append(" ")
        elif token.startswith("--"):
            pieces.append(" ")
        elif token.startswith('"'):
            pieces.append(token)
        else:
            pieces.append("''")
    yield "".join(pieces) + text[position:], len(text)


def _end_of_comment(text: str, position: int) -> int:
    depth = 1
    for delimiter in _COMMENT_DELIMITER.finditer(text, position):
        depth += 1 if delimiter[0] == "/*" else -1
        if depth == 0:
            return delimiter.end()
    return len(text)


def _as_one_word(identifier: re.Match[str]) -> str:
    return re.sub(r"[\s;()]", "_", identifier[0])


def _is_inside_definition(code: str) -> bool:
    """Whether a semicolon after `code` separates the actions of a rule or the statements of BEGIN ATOMIC."""
    if not code.startswith("create"):
        return False
    if body := _ROUTINE_BODY.match(code):
        return body[1].rpartition(";")[2].strip() != "end"
    return code.count("(") > code.count(")")
