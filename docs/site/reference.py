"""Writes the generated parts of docs/: ``make reference``. A test sees that they are current.

A part stands between ``<!-- generated: NAME -->`` and ``<!-- end -->``; what is around it is written by hand.
"""

from __future__ import annotations

import inspect
import json
import re
import textwrap
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import annotated_types
import typer
from sqlalchemy.dialects.postgresql import dialect

import consumer
import consumer.cli
import consumer.settings
import consumer.tables
import outbox
import outbox.cli
import outbox.cli.commands
import outbox.envelope
import outbox.errors
import outbox.metrics
import outbox.settings
import outbox.tables
from benchmarks import report
from benchmarks.__main__ import SUITES

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs/reference"
PART = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)


# --- settings ------------------------------------------------------------------------------------------------------


def settings(kind: type[outbox.settings.Settings]) -> Iterator[str]:
    """A table for each group of fields: ``# --- its heading``, then fields under their ``#:`` comments."""
    source = inspect.getsource(kind)
    comment: list[str] = []
    row: list[str] = []  # fields that share one comment
    rows: list[tuple[list[str], str]] = []
    for line in textwrap.dedent(source[source.index("    # ---") :]).splitlines():
        if heading := re.match(r"# --- (.+)", line):
            yield from _table(kind, rows)
            rows = []
            yield f"\n### {heading[1]}\n\n| variable | default | meaning |\n|---|---|---|"
        elif line.startswith("#: "):
            comment = [*comment, line[3:]] if not row else [line[3:]]
            row = []
        elif (field := re.match(r"(\w+): ", line)) and field[1] in kind.model_fields:
            row.append(field[1])
            if len(row) == 1:
                rows.append((row, " ".join(comment).replace("``", "`")))
        elif line.startswith(("def ", "@")):
            break
    yield from _table(kind, rows)


def _table(kind: type[outbox.settings.Settings], rows: list[tuple[list[str], str]]) -> Iterator[str]:
    for fields, comment in rows:
        meaning, _, words = re.fullmatch(r"(.*?)(?: ?\b(No d|D)efaults?:? ?(.*)\.)?", comment).groups()  # type: ignore[union-attr]
        defaults = " and ".join(_default(kind, field, words) for field in fields)
        allowed = {_allowed(kind, field) for field in fields} - {""}
        rule = f" Allowed: {' and '.join(sorted(allowed))}." if allowed else ""
        names = "<br>".join(f"`{variable}`" for field in fields for variable in _variables(kind, field))
        yield f"| {names} | {defaults} | {_linked(meaning)}{rule} |"


def _variables(kind: type[outbox.settings.Settings], field: str) -> list[str]:
    both = kind is outbox.settings.Settings and kind.model_fields[field].validation_alias is None
    return [each.variable(field) for each in ((kind, consumer.settings.ConsumerSettings) if both else (kind,))]


def _default(kind: type[outbox.settings.Settings], field: str, words: str) -> str:
    about = kind.model_fields[field]
    if about.is_required():
        return "none: it must be set"
    value = about.get_default(call_default_factory=True)
    if not value and value != 0:
        return words
    if isinstance(value, bool):
        return "yes" if value else "no"
    shown = f"`{value:g}`" if isinstance(value, float) else f"`{value}`"
    if field.endswith("_seconds") and value >= 3600:
        return f"{shown} ({_many(value, {'day': 86_400, 'hour': 3600})})"
    return f"{shown} ({value >> 20} MiB)" if field.endswith("_bytes") else shown


def _allowed(kind: type[outbox.settings.Settings], field: str) -> str:
    """The range of a number."""
    least = most = ""
    for rule in kind.model_fields[field].metadata:
        if isinstance(rule, annotated_types.Ge):
            least = f"{rule.ge:g}" if isinstance(rule.ge, float) else f"{rule.ge}"
        elif isinstance(rule, annotated_types.Gt):
            least = f"more than {rule.gt:g}"
        elif isinstance(rule, annotated_types.Le):
            most = f"{rule.le:g}" if isinstance(rule.le, float) else f"{rule.le}"
    if least and most:
        return f"{least}, at most {most}" if " " in least else f"{least} to {most}"
    return f"{least} or more" if least else ""


def _many(value: float, units: dict[str, int]) -> str:
    unit, size = next((unit, size) for unit, size in units.items() if value % size == 0 or size == 3600)
    return f"{value / size:g} {unit}{'s' * (value != size)}"


# --- commands ------------------------------------------------------------------------------------------------------


def commands(application: typer.Typer) -> Iterator[str]:
    """Every command: what it does, its arguments and options."""
    outbox.cli.commands.unwrap_help(application)
    yield from _command(typer.main.get_command(application), str(application.info.name))


def _command(command: Any, name: str) -> Iterator[str]:
    if not (group := getattr(command, "commands", None)):
        shown = [param for param in command.params if not param.hidden]
        arguments = [param for param in shown if param.param_type_name == "argument"]
        usage = " ".join([name, *map(_argument, arguments), *(["[OPTIONS]"] if len(shown) > len(arguments) else [])])
        yield f"\n### {name}\n\n```text\n{usage}\n```\n\n{_words(command.help)}\n"
        if shown:
            yield "| argument or option | default | meaning |\n|---|---|---|"
            yield from map(_parameter, shown)
    for each, inner in (group or {}).items():
        yield from _command(inner, f"{name} {each}")


def _argument(param: Any) -> str:
    word = (param.metavar or param.name.upper()).strip("[].") + ("…" if param.nargs == -1 else "")
    return word if param.required else f"[{word}]"


def _parameter(param: Any) -> str:
    default = param.default
    shown = "" if default is None or default is False or callable(default) else f"`{default}`"
    if param.param_type_name == "argument":
        return f"| `{_argument(param)}` | {shown} | {_words(param.help)} |"
    value = "" if param.is_flag else " " + (param.metavar or param.name.rpartition("_")[2].upper())
    names = ", ".join(f"`{name}{value}`" for name in (*param.opts, *param.secondary_opts))
    return f"| {names} | {shown} | {_words(param.help)} |"


# --- tables, errors, wire, API -------------------------------------------------------------------------------------


def tables(module: Any) -> Iterator[str]:
    """Every table and its columns, from the metadata: ``info={"doc": …}`` and ``doc=…``."""
    for table in module.metadata().tables.values():
        yield f"\n### {table.name}\n\n{_words(table.info['doc'])}\n\n| column | type | meaning |\n|---|---|---|"
        for column in table.columns:
            key = "primary key" if column.primary_key else "" if column.nullable else "not null"
            kind = str(column.type.compile(dialect=dialect())).lower().replace(" with time zone", "tz")
            yield f"| `{column.name}` | {kind}{', ' * bool(key)}{key} | {_words(column.doc or '')} |"


def errors() -> Iterator[str]:
    """Every error: what it means, whether trying again helps, what to do."""
    for name, kind in vars(outbox.errors).items():
        if not isinstance(kind, type) or kind is outbox.errors.OutboxError:
            continue
        text = inspect.getdoc(kind) or ""
        text, _, attributes = text.partition("\n\nAttributes:\n")
        meaning, _, to_do = text.partition("\n\nTo do: ")
        assert to_do, f"{name} does not say what is to be done"
        again = "yes" if kind.retryable else "no"
        parent = kind.__bases__[0]
        of = f" A kind of [{parent.__name__}](#{parent.__name__.lower()})." * (parent is not outbox.errors.OutboxError)
        yield f"\n## {name}\n\n{_words(meaning)}{of}\n"
        yield f"* **Can the same succeed later by itself?** {again}\n* **What to do:** {_words(to_do)}"
        for attribute in re.split(r"\n(?=    \w)", attributes) if attributes else []:
            field, _, what = attribute.strip().partition(": ")
            yield f"* `{field}`: {_words(what)}"


def wire() -> Iterator[str]:
    """The fields' table and what is said after it."""
    text = inspect.getdoc(outbox.envelope) or ""
    yield text[text.index("| field") : text.index("No I/O here")].rstrip().replace("``", "`")


def metrics(of: str) -> Iterator[str]:
    """Those that a relay, a consumer or both show, or every relay about the state of the servers."""
    yield "| metric | kind | labels | unit | meaning |\n|---|---|---|---|---|"
    for metric in outbox.metrics.METRICS:
        if metric.exporter == of:
            labels = ", ".join(f"`{label}`" for label in metric.labels)
            yield f"| `{metric.name}` | {metric.kind} | {labels} | {metric.unit} | {_words(metric.help)} |"


def api() -> Iterator[str]:
    """What `outbox` and `consumer` export: a list for a checkout, the whole on the site."""
    for package in (outbox, consumer):
        yield f"\n## {package.__name__}\n\n{_words(inspect.getdoc(package))}\n\n| name | what it is |\n|---|---|"
        for name in package.__all__:
            first = re.split(r"(?<=\.)\s", _words(inspect.getdoc(getattr(package, name))), maxsplit=1)[0]
            yield f"| `{name}` | {first} |"
        yield ""
        yield from (f"::: {package.__name__}.{name}" for name in package.__all__)


# --- words ---------------------------------------------------------------------------------------------------------


def behaviour(part: str) -> Iterator[str]:
    """What `make behaviour` found: how a row is tried, or what each library did."""
    found = json.loads((ROOT / "benchmarks/behaviour.json").read_text())
    if part == "rows":
        yield from (f"* **{row}.** {how}." for row, how in found["rows"].items())
        return
    libraries = found["libraries"]
    yield "| | " + " | ".join(f"{name} {about['version']}" for name, about in libraries.items()) + " |"
    yield "|---" * (len(libraries) + 1) + "|"
    for row in found["rows"]:
        cells = [about["cells"][row] for about in libraries.values()]
        yield f"| {row} | " + " | ".join(f"{'✓' if cell['good'] else '✗'} {cell['text']}" for cell in cells) + " |"
    yield f"\nTried on {' and '.join(sorted({about['date'] for about in libraries.values()}))}."


def evidence(proof: str = "") -> Iterator[str]:
    """What the proofs found when they last ran: the sums of all, or a proof's `rows`."""
    if proof:
        rows = EVIDENCE[proof]["rows"] if proof in EVIDENCE else []
        headings = list(dict.fromkeys(name for row in rows for name in row))
        yield f"| {' | '.join(headings)} |\n{'|---' * len(headings)}|" if rows else "Not run yet."
        yield from (f"| {' | '.join(_figure(row.get(name, '')) for name in headings)} |" for row in rows)
        return
    yield "| command | last run | what it found |\n|---|---|---|"
    for name, found in EVIDENCE.items():
        figures = [f"{what} {_figure(value)}" for what, value in found.items() if what not in ("date", "rows")]
        yield f"| `make {name}` | {found['date']} | {', '.join(figures)} |"


def _figure(value: Any) -> str:
    return f"{value:,}" if isinstance(value, int | float) else _words(value)


def _words(text: str | None) -> str:
    """Paragraphs as in a docstring, on one line each; what Markdown would take for something else is kept as it is."""
    paragraphs = [" ".join(each.split()).replace("``", "`") for each in (text or "").split("\n\n")]
    return _linked("\n\n".join(paragraphs)).replace("|", "\\|")


def _linked(text: str) -> str:
    """Names of pages (docs/operations/concurrency.md#some-heading) as links with the page's or the heading's words."""

    def link(found: re.Match[str]) -> str:
        page = ROOT / found[1]
        headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
        anchor = (found[2] or "").removeprefix("#")
        title = next(
            (each for each in headings if re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") == anchor), headings[0]
        )
        target = (
            ""
            if page.parent == PAGES and anchor and page.name == "settings.md"
            else f"../{page.relative_to(ROOT / 'docs')}"
        )
        return f"[{title}]({target}{found[2] or ''})"

    return re.sub(r"\b(docs/[\w/-]+\.md)(#[\w-]+)?", link, text)


#: What `make bench-publish` has put there.
BENCHMARKS = json.loads((PAGES / "benchmarks.json").read_text())
#: What `tests/proof/evidence.py` has put there.
EVIDENCE = json.loads((ROOT / "docs/explanation/evidence.json").read_text())
PARTS: dict[str, Callable[[], Iterator[str]]] = {
    "settings-both": lambda: settings(outbox.settings.Settings),
    "settings-relay": lambda: settings(outbox.settings.RelaySettings),
    "settings-dashboard": lambda: settings(outbox.settings.DashboardSettings),
    "settings-consumer": lambda: settings(consumer.settings.ConsumerSettings),
    "commands-outbox": lambda: commands(outbox.cli.app),
    "commands-consumer": lambda: commands(consumer.cli.app),
    "tables-outbox": lambda: tables(outbox.tables),
    "tables-consumer": lambda: tables(consumer.tables),
    "errors": errors,
    "wire": wire,
    "metrics-relay": lambda: metrics("relay"),
    "metrics-consumer": lambda: metrics("consumer"),
    "metrics-both": lambda: metrics("both"),
    "metrics-state": lambda: metrics("state"),
    "api": api,
    "behaviour-rows": lambda: behaviour("rows"),
    "behaviour-libraries": lambda: behaviour("libraries"),
    "evidence": evidence,
    "evidence-matrix": lambda: evidence("matrix"),
    "evidence-sabotage": lambda: evidence("sabotage"),
    "benchmarks-first": lambda: report.first(BENCHMARKS),
    "benchmarks-setting": lambda: report.setting(BENCHMARKS),
    **{f"benchmarks-{suite}": partial(report.markdown, BENCHMARKS, suite) for suite in SUITES},
}


def pages() -> list[Path]:
    """Those that have generated parts."""
    others = ("README.md", "docs/explanation/evidence.md")
    return [*sorted(PAGES.glob("*.md")), *map(ROOT.joinpath, others)]


def refreshed(page: str) -> str:
    """The page with its generated parts as the code has them now."""
    return PART.sub(lambda found: found[1] + "\n".join(PARTS[found[2]]()).strip("\n") + "\n\n" + found[3], page)


def main() -> None:
    for page in pages():
        before = page.read_text()
        if (after := refreshed(before)) != before:
            page.write_text(after)
            print(f"written: {page.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
