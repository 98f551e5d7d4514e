"""Generate mutations of Python, SQL and Lua source for `tests.proof.mutants`.

Mutations change conditions, boundaries, argument order and SQL clauses, or remove statements. Messages, logging,
docstrings, annotations and assertions are not mutated.
"""

from __future__ import annotations

import ast
import io
import re
import tokenize
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha1
from itertools import pairwise
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Mutation:
    """Replaces the text of `path` from `start` to `end` with `new`.

    Attributes:
        function: The qualified name of the enclosing function, or an empty string.
        lines: The statement's first and last line.
        name: A digest that is stable while the path, function name and mutated line are unchanged.
    """

    path: str
    start: int
    end: int
    new: str
    function: str
    lines: tuple[int, int]
    line: int
    name: str = ""

    def applied(self, text: str) -> str:
        return text[: self.start] + self.new + text[self.end :]

    def shown(self, text: str) -> str:
        """Format the change as a diff."""
        first, last = text.rfind("\n", 0, self.start) + 1, text.find("\n", self.end)
        old, new = text[first:last], text[first : self.start] + self.new + text[self.end : last]
        return "\n".join(f"{sign}{line}" for sign, part in (("-", old), ("+", new)) for line in part.split("\n"))


def mutations(path: Path, name: str) -> list[Mutation]:
    """Return the mutations of a Python or Lua file in source order."""
    text = path.read_text()
    lua = path.suffix == ".lua"
    found = sorted(set(_Lua(text).edits() if lua else _Python(text).edits()))
    places = [] if lua else functions(text)
    starts = [0, *(match.end() for match in re.finditer("\n", text))]
    spans = _statements(text) if not lua else {}
    known: Counter[str] = Counter()
    result = []
    for start, end, new in found:
        line = text.count("\n", 0, start) + 1
        function = enclosing(places, line)[0] if not lua else ""
        change = Mutation(name, start, end, new, function, spans.get(line, (line, line)), line)
        own = text[starts[line - 1] : text.find("\n", start)].strip()
        key = f"{name} {function} {own} {start - starts[line - 1]} {text[start:end]} {new}"
        key = re.sub(r"\s+", " ", key)
        known[key] += 1
        digest = sha1(f"{key} {known[key]}".encode(), usedforsecurity=False).hexdigest()[:8]
        result.append(Mutation(name, start, end, new, function, change.lines, line, digest))
    return result


def functions(text: str) -> list[tuple[int, int, str]]:
    """Return the first line, last line and qualified name of each outermost function."""
    found = []

    def walk(node: ast.AST, before: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
                found.append((child.lineno, child.end_lineno or 0, before + child.name))
            elif isinstance(child, ast.ClassDef):
                walk(child, f"{before}{child.name}.")

    walk(ast.parse(text), "")
    return found


def enclosing(places: list[tuple[int, int, str]], line: int) -> tuple[str, int]:
    """Return the enclosing function's name and the line's offset within it."""
    return next(((name, line - first) for first, last, name in places if first <= line <= last), ("", line))


def _statements(text: str) -> dict[int, tuple[int, int]]:
    """Map each line to the line range of its innermost statement, excluding any body."""
    spans: dict[int, tuple[int, int]] = {}
    for node in ast.walk(ast.parse(text)):  # outer ones come first
        if isinstance(node, ast.stmt):
            body = getattr(node, "body", None)
            last = max(body[0].lineno - 1, node.lineno) if body else node.end_lineno or node.lineno
            spans.update(dict.fromkeys(range(node.lineno, last + 1), (node.lineno, last)))
    return spans


Edit = tuple[int, int, str]

#: No test can distinguish `<` from `<=` on a clock, so these comparisons are negated instead.
_CLOCK = re.compile(r"\bmonotonic\(\)|\bnow\b|\bclock_timestamp\b")
_OPPOSITE = {"<": ">=", "<=": ">", ">": "<=", ">=": "<"}

_COMPARISONS = {
    ast.Lt: ("<", "<="),
    ast.LtE: ("<=", "<"),
    ast.Gt: (">", ">="),
    ast.GtE: (">=", ">"),
    ast.Eq: ("==", "!="),
    ast.NotEq: ("!=", "=="),
    ast.Is: ("is", "is not"),
    ast.IsNot: (r"is\s+not", "is"),
    ast.In: ("in", "not in"),
    ast.NotIn: (r"not\s+in", "in"),
}
_ARITHMETIC = {
    ast.Add: (r"\+", "-"),
    ast.Sub: ("-", "+"),
    ast.Mult: (r"\*", "/"),
    ast.Div: ("/", "*"),
    ast.FloorDiv: ("//", "*"),
    ast.BitOr: (r"\|", "&"),
    ast.BitAnd: ("&", "|"),
}
_TEXT = ast.JoinedStr | ast.List | ast.Tuple | ast.ListComp


class _Python:
    def __init__(self, text: str) -> None:
        self._text = text
        self._tree = ast.parse(text)
        self._starts = [0]
        for line in text.splitlines(keepends=True):
            self._starts.append(self._starts[-1] + len(line))
        self._lines = text.splitlines()

    def edits(self) -> Iterator[Edit]:
        yield from self._block(self._tree, inside=False)
        documentation = {
            (node.body[0].lineno, node.body[0].col_offset)
            for node in ast.walk(self._tree)
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None
        }
        for token in tokenize.generate_tokens(io.StringIO(self._text).readline):
            if token.type == tokenize.STRING and token.start not in documentation and _SQL.search(token.string):
                start = self._starts[token.start[0] - 1] + token.start[1]
                yield from ((start + first, start + last, new) for first, last, new in sql_edits(token.string))

    def _at(self, line: int, column: int) -> int:
        text = self._lines[line - 1]
        return self._starts[line - 1] + (column if text.isascii() else len(text.encode()[:column].decode()))

    def _span(self, node: ast.expr | ast.stmt) -> tuple[int, int]:
        return self._at(node.lineno, node.col_offset), self._at(node.end_lineno or 0, node.end_col_offset or 0)

    def _block(self, node: ast.AST, inside: bool) -> Iterator[Edit]:
        """Yield the edits of a subtree. `inside` is true within a function."""
        if isinstance(node, ast.If) and not node.orelse and all(map(_is_logging, node.body)):
            return
        if isinstance(node, ast.Assert | ast.Raise | ast.Import | ast.ImportFrom) or _is_logging(node):
            if isinstance(node, ast.Raise) and inside:
                yield *self._span(node), "pass"
            return
        if isinstance(node, ast.FunctionDef):
            for part in node.body:
                yield from self._block(part, True)
            return
        if isinstance(node, ast.AnnAssign):
            if node.value:
                yield from self._block(node.value, inside)
            return
        if inside:
            yield from self._changed(node)
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
            node = node.value  # a wrong constant index is too obvious to be a useful mutant
        for child in ast.iter_child_nodes(node):
            yield from self._block(child, inside)

    def _changed(self, node: ast.AST) -> Iterator[Edit]:
        match node:
            case ast.Compare():
                for (left, right), operator in zip(pairwise([node.left, *node.comparators]), node.ops, strict=True):
                    yield from self._between(left, right, _COMPARISONS[type(operator)])
            case ast.BoolOp():
                for value in node.values:
                    yield *self._span(value), str(isinstance(node.op, ast.And))
            case ast.UnaryOp(op=ast.Not()):
                yield self._span(node)[0], self._span(node)[0] + len("not "), ""
            case ast.BinOp() if type(node.op) in _ARITHMETIC and not any(
                _is_text(side) for side in (node.left, node.right)
            ):
                yield from self._between(node.left, node.right, _ARITHMETIC[type(node.op)])
            case ast.Constant(value=bool()):
                yield *self._span(node), str(not node.value)
            case ast.Constant(value=int()):
                yield *self._span(node), str(node.value + 1)
            case ast.Expr(value=ast.Call() | ast.Await()) | ast.AugAssign() | ast.Continue() | ast.Break():
                yield *self._span(node), "pass"
            case ast.Return(value=None):
                yield *self._span(node), "pass"
            case ast.Assign(targets=[ast.Attribute() | ast.Subscript(), *_]):
                yield *self._span(node), "pass"
            case ast.Call(
                func=function, args=[ast.Name() | ast.Attribute() as one, ast.Name() | ast.Attribute() as other, *_]
            ) if ast.unparse(function) not in ("min", "max"):
                start, end = self._span(one)[0], self._span(other)[1]
                between = self._text[self._span(one)[1] : self._span(other)[0]]
                yield start, end, self._text[slice(*self._span(other))] + between + self._text[slice(*self._span(one))]
        test = getattr(node, "test", None)
        if isinstance(test, ast.Name | ast.Attribute | ast.Call | ast.NamedExpr):
            start, end = self._span(test)
            yield start, end, f"(not ({self._text[start:end]}))"
        for condition in getattr(node, "ifs", ()):
            start, end = self._span(condition)
            yield start, end, f"(True or {self._text[start:end]})"

    def _between(self, left: ast.expr, right: ast.expr, change: tuple[str, str]) -> Iterator[Edit]:
        start, end = self._span(left)[1], self._span(right)[0]
        if _CLOCK.search(self._text[slice(self._span(left)[0], self._span(right)[1])]):
            change = change[0], _OPPOSITE.get(change[0], change[1])
        if found := re.search(change[0], self._text[start:end]):
            yield start + found.start(), start + found.end(), change[1]


def _is_text(node: ast.expr) -> bool:
    return isinstance(node, _TEXT) or (isinstance(node, ast.Constant) and isinstance(node.value, str | bytes))


def _is_logging(node: ast.AST) -> bool:
    """Return whether the node is a logging call."""
    call = node.value if isinstance(node, ast.Expr) else node
    return (
        isinstance(call, ast.Call)
        and isinstance(call.func, ast.Attribute)
        and isinstance(call.func.value, ast.Name)
        and call.func.value.id == "_log"
    )


# --- SQL -----------------------------------------------------------------------------------------------------------

_SQL = re.compile(r"\b(SELECT|FROM|WHERE|AND|OR|SET|INSERT|UPDATE|DELETE|ORDER BY|VALUES|CASE|CONFLICT|LOCK|NOT)\b")
_WORDS = re.compile(
    r"[()]|\b(WHERE|AND|OR|ON|WHEN|HAVING|ORDER|GROUP|LIMIT|FOR|RETURNING|UNION|THEN|ELSE|END|SET|FROM|JOIN|LEFT|DO|AS|SELECT|CASE|VALUES)\b"
)
_REPLACED = [
    (re.compile(pattern), new)
    for pattern, new in (
        (r"(?<![<>=!:-])<(?![<>=])", "<="),
        (r"<=", "<"),
        (r"(?<![<>=!-])>(?![<>=])", ">="),
        (r">=", ">"),
        (r"<>", "="),
        (r"(?<![<>=!:])=(?![>=])", "<>"),
        (r"\bIS NULL\b", "IS NOT NULL"),
        (r"\bIS NOT NULL\b", "IS NULL"),
        (r"\bNOT (?!NULL|EXISTS \{|MATERIALIZED)", ""),
        (r"\bLEFT JOIN\b", "JOIN"),
        (r" DESC\b", ""),
        (r" SKIP LOCKED\b", ""),
        (r"\bFOR UPDATE( OF \w+)?( SKIP LOCKED)?", ""),
        (r"\bDISTINCT ", ""),
        (r"\bLIMIT (?!1\b)", "LIMIT 1 + "),
        (r"\bmin\(", "max("),
        (r"\bmax\(", "min("),
        (r"\bgreatest\(", "least("),
        (r"\bleast\(", "greatest("),
        (r" \+ ", " - "),
        (r" - ", " + "),
        (r"\btrue\b", "false"),
        (r"\bfalse\b", "true"),
        (r"\bORDER BY [\w., ]+?(?=\s*(LIMIT|FOR|ROWS|\)|\"|\n|$))", ""),
        (r"\bON CONFLICT (\([\w, ]+\) )?DO NOTHING\b", ""),
    )
]


def sql_edits(text: str) -> Iterator[Edit]:
    """Yield the edits of a SQL statement or fragment."""
    marks = [(match.start(), match.end(), match.group()) for match in _WORDS.finditer(text)]
    end_of_text = len(text) - (3 if text.endswith('"""') else 1)
    for at, (_, begins, word) in enumerate(marks):
        if word not in ("WHERE", "AND", "OR", "ON", "WHEN", "HAVING") or text.startswith(" CONFLICT", begins):
            continue
        depth, ends = 0, end_of_text
        for start, _, following in marks[at + 1 :]:
            if depth == 0 and following != "(":
                ends = start
                break
            depth += (following == "(") - (following == ")")
        condition = text[begins:ends].strip()
        if depth == 0 and condition:
            start = text.index(condition, begins)
            yield start, start + len(condition), f"({'FALSE AND' if word == 'OR' else 'TRUE OR'} ({condition}))"
    for pattern, new in _REPLACED:
        for match in pattern.finditer(text):
            before = [word for _, end, word in marks if end <= match.start() and word not in "()"]
            if match.group() == "=" and before and before[-1] == "SET":
                continue  # an assignment
            context = text[max(0, match.start() - 20) : match.end() + 20]
            yield match.start(), match.end(), _OPPOSITE.get(match.group(), new) if _CLOCK.search(context) else new


# --- Lua -----------------------------------------------------------------------------------------------------------

_LUA = [
    (re.compile(pattern), new)
    for pattern, new in (
        (r"==", "~="),
        (r"~=", "=="),
        (r"<=", "<"),
        (r">=", ">"),
        (r"<(?!=)", "<="),
        (r">(?!=)", ">="),
        (r"\band\b", "or"),
        (r"\bor\b", "and"),
        (r"\bnot ", ""),
        (r" \+ ", " - "),
        (r" - ", " + "),
        (r"\btrue\b", "false"),
        (r"\bfalse\b", "true"),
        (r"\bmath\.min\b", "math.max"),
        (r"\bmath\.max\b", "math.min"),
        (r"\bmath\.ceil\b", "math.floor"),
        (r"(?<![\w.\[%#'])\d+(?![\w.\]])", None),
        (r"(?<=\bif )(?!not\b).+?(?= then\b)", "true"),
        (r"(?<=\bif )(?!not\b).+?(?= then\b)", "false"),
        (
            r"(?:(?<=^)|(?<=then )|(?<=do ))[a-z_]+"
            r"\([^()]*(?:\([^()]*\)[^()]*)*\)(?=$| end)",
            "",
        ),
        (
            r"(?:(?<=^)|(?<=then )|(?<=do ))(?!local\b)[\w.\[\]# +]+(?:, [\w.\[\]# +]+)* = .+?(?=$| end| elseif| else)",
            "",
        ),
    )
]
_HIDDEN = re.compile(r"'[^']*'|--.*")


class _Lua:
    def __init__(self, text: str) -> None:
        self._text = text

    def edits(self) -> Iterator[Edit]:
        start = 0
        for line in self._text.splitlines(keepends=True):
            code = line.rstrip("\n")
            # Mask strings, preserving offsets, and strip comments.
            seen = _HIDDEN.sub(lambda match: "" if match[0][0] == "-" else "'" + "_" * (len(match[0]) - 2) + "'", code)
            indent = len(seen) - len(seen.lstrip())
            seen = seen.strip()
            for pattern, new in _LUA:
                for match in pattern.finditer(seen):
                    if match[0] == " + " and re.search(r"#[\w.]+(\[\w+\])?$", seen[: match.start()]):
                        continue  # the idiom for appending to a list
                    at = start + indent + match.start()
                    yield at, at + len(match[0]), str(int(match[0]) + 1) if new is None else new
            start += len(line)
