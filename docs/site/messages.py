"""Read the log records and the doctors' findings from the source, with ``…`` in place of each variable part."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from consumer.ledger.operator.gap_reports import CONDITIONS

ROOT = Path(__file__).parents[2]
VARIABLE: Final = "…"
#: In order of severity.
LEVELS: Final = ("critical", "error", "warning", "info", "debug", "ok")

_PLACEHOLDER: Final = re.compile(r"%(?:\(\w+\))?[\d.]*[sdrfg]")
#: A message with fewer fixed words does not explain itself.
_FEWEST_WORDS: Final = 2
#: The modules of the doctors' checks.
_CHECKS: Final = ("outbox/doctor/*.py", "consumer/operations/*.py")
#: The status's modules and functions whose problems the doctors report too.
_SHARED_MODULES: Final = ("verdicts.py", "tables.py")
_SHARED_FUNCTIONS: Final = {
    "problems.py": {"unknown_topic"},
    "consumer_problems.py": {"gap_problem", "operator_pause"},
}
#: The values of the variable in each action that is an f-string.
_COMPUTED_ACTIONS: Final = {
    f"{VARIABLE}_waits": ("relay", "consumer", "replay"),
    f"{VARIABLE}_goes_on": ("relay", "consumer", "replay"),
    f"gap_{VARIABLE}": CONDITIONS,
}


@dataclass(frozen=True)
class Message:
    """A log record or a finding.

    Attributes:
        name: The action or code.
        level: Empty if it is chosen at run time.
        text, remedy: Empty if the source has too little fixed text.
    """

    name: str
    level: str
    text: str
    remedy: str = ""


class _Module:
    """A parsed module, in which a name can be followed to its assignments."""

    def __init__(self, source: str) -> None:
        self.tree = ast.parse(source)
        self.parents = {child: node for node in ast.walk(self.tree) for child in ast.iter_child_nodes(node)}
        self.calls = [node for node in self.parents if isinstance(node, ast.Call)]
        self._assignments: dict[str, list[ast.Assign | ast.AnnAssign]] = {}
        for node in self.parents:
            if isinstance(node, ast.Assign | ast.AnnAssign):
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                if isinstance(target, ast.Name):
                    self._assignments.setdefault(target.id, []).append(node)

    def ancestors(self, node: ast.AST) -> Iterator[ast.AST]:
        while node in self.parents:
            node = self.parents[node]
            yield node

    def function_of(self, node: ast.AST) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
        functions = (each for each in self.ancestors(node) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
        return next(functions, None)

    def values(self, node: ast.expr) -> list[ast.expr]:
        """Return the expressions that a name or a conditional expression can stand for."""
        if isinstance(node, ast.IfExp):
            return self.values(node.body) + self.values(node.orelse)
        if not isinstance(node, ast.Name):
            return [node]
        scopes = (self.function_of(node), None)
        enclosing = set(self.ancestors(node))
        found: list[ast.expr] = []
        for assignment in sorted(self._assignments.get(node.id, []), key=lambda each: -each.lineno):
            is_earlier = assignment.lineno < node.lineno and assignment not in enclosing
            if is_earlier and assignment.value and self.function_of(assignment) in scopes:
                found = self.values(assignment.value) + found
                if self.parents[assignment] in enclosing:  # it always runs, and so replaces the earlier ones
                    break
        return found or [node]

    def texts(self, node: ast.expr) -> list[str]:
        return [self._text(value) for value in self.values(node)]

    def only_text(self, node: ast.expr) -> str:
        texts = set(self.texts(node))
        return texts.pop() if len(texts) == 1 else VARIABLE

    def _text(self, node: ast.expr) -> str:
        match node:
            case ast.Constant(value=str(text)) if text:
                return text
            case ast.JoinedStr(values=parts):
                return "".join(map(self.only_text, parts))
            case ast.FormattedValue(value=value):
                return self.only_text(value)
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                return self.only_text(left) + self.only_text(right)
            case ast.Call(func=ast.Name(id="format_count"), args=[_, noun]):
                return f"{VARIABLE} {self.only_text(noun)}s"
        return VARIABLE


def _usable(text: str) -> str:
    text = re.sub(rf"{VARIABLE}(?: ?{VARIABLE})+", VARIABLE, " ".join(text.split()))
    return text if len(re.findall(r"[A-Za-z]{2,}", text)) >= _FEWEST_WORDS else ""


def _called(call: ast.Call) -> str:
    return getattr(call.func, "attr", None) or getattr(call.func, "id", "")


# --- findings ------------------------------------------------------------------------------------------------------


def findings_in(source: str, functions: Iterable[str] = ()) -> Iterator[Message]:
    """Yield the calls of `ok`, `warning` and `error` in a module, or only in some of its functions."""
    module = _Module(source)
    for call in sorted(module.calls, key=lambda each: each.lineno):
        if not isinstance(call.func, ast.Name) or call.func.id not in ("ok", "warning", "error"):
            continue
        if functions and getattr(module.function_of(call), "name", None) not in functions:
            continue
        code = module.only_text(call.args[0])
        assert VARIABLE not in code, "finding codes must be string literals"
        remedy = _usable(module.only_text(call.args[2])) if len(call.args) > 2 else ""
        for text in module.texts(call.args[1]):
            yield Message(code, call.func.id, _usable(text), remedy)


@cache
def findings() -> list[Message]:
    """Return every finding of `outbox doctor` and `consumer doctor`."""
    judge = ROOT / "outbox/diagnostics/judge"
    files = [file for pattern in _CHECKS for file in sorted(ROOT.glob(pattern))]
    files += [judge / name for name in _SHARED_MODULES]
    found = [finding for file in files for finding in findings_in(file.read_text())]
    for name, functions in _SHARED_FUNCTIONS.items():
        found += findings_in((judge / name).read_text(), functions)
    return found


# --- log records ---------------------------------------------------------------------------------------------------


def records_in(source: str) -> Iterator[Message]:
    """Yield a module's log records that have an action."""
    module = _Module(source)
    for call in sorted(module.calls, key=lambda each: each.lineno):
        for action in _actions(module, call):
            function = module.function_of(call)
            parameters = [each.arg for each in function.args.args if each.arg != "self"] if function else []
            if function and isinstance(action, ast.Name) and action.id in parameters:
                assert parameters[:2] == ["level", "action"], f"{function.name} must take a level, action and message"
                for outer in (each for each in module.calls if _called(each) == function.name):
                    yield from _records(module, outer.args[1], _levels(module, outer.args[0]), outer.args[2:3])
            elif _called(call) == "log":
                yield from _records(module, action, _levels(module, call.args[0]), call.args[1:])
            else:
                yield from _records(module, action, [_called(call).replace("exception", "error")], call.args)


def _actions(module: _Module, call: ast.Call) -> Iterator[ast.expr]:
    for extra in (each.value for each in call.keywords if each.arg == "extra"):
        for node in (node for value in module.values(extra) for node in ast.walk(value)):
            if isinstance(node, ast.Dict):
                pairs = zip(node.keys, node.values, strict=True)
                yield from (value for key, value in pairs if getattr(key, "value", None) == "action")


def _levels(module: _Module, node: ast.expr) -> list[str]:
    names = [getattr(value, "attr", "").lower() for value in module.values(node)]
    return [name if name in LEVELS else "" for name in names]


def _records(module: _Module, action: ast.expr, levels: list[str], arguments: list[ast.expr]) -> Iterator[Message]:
    names = module.texts(action)
    if VARIABLE in names[0]:
        names = [names[0].replace(VARIABLE, value) for value in _COMPUTED_ACTIONS[names[0]]]
    for template in module.texts(arguments[0]):
        text = _usable(_formatted(template, map(module.only_text, arguments[1:])))
        yield from (Message(name, level, text) for name in names for level in levels)


def _formatted(template: str, values: Iterator[str]) -> str:
    return _PLACEHOLDER.sub(lambda _: next(values, VARIABLE), template).replace("%%", "%")


@cache
def records() -> list[Message]:
    """Return every log record that has an action."""
    files = sorted(file for package in ("outbox", "consumer") for file in (ROOT / package).rglob("*.py"))
    sources = (file.read_text() for file in files)
    return [record for source in sources if '"action":' in source for record in records_in(source)]
