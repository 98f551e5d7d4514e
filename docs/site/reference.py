"""Regenerate the reference sections of the manual (``make reference``).

Only text between ``<!-- generated: NAME -->`` and ``<!-- end -->`` is replaced.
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
from benchmarks.__main__ import SUITES
from benchmarks.reporting import capacity, manual
from docs.site import messages

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs/reference"
PART = re.compile(r"(<!-- generated: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)


# --- settings ------------------------------------------------------------------------------------------------------


def settings(kind: type[outbox.settings.Settings]) -> Iterator[str]:
    """Render one table per ``# --- heading`` in the class, describing fields by their ``#:`` comments."""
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
        meaning, _, default_text = re.fullmatch(r"(.*?)(?: ?\b(No d|D)efaults?:? ?(.*)\.)?", comment).groups()  # type: ignore[union-attr]
        defaults = " and ".join(_default(kind, field, default_text) for field in fields)
        allowed = dict.fromkeys(filter(None, (_allowed(kind, field) for field in fields)))
        rule = f" Allowed: {'; and '.join(allowed)}." if allowed else ""
        names = "<br>".join(f"`{variable}`" for field in fields for variable in _variables(kind, field))
        yield f"| {names} | {defaults} | {_link_pages(meaning)}{rule} |"


def _variables(kind: type[outbox.settings.Settings], field: str) -> list[str]:
    both = kind is outbox.settings.Settings and kind.model_fields[field].validation_alias is None
    return [each.variable(field) for each in ((kind, consumer.settings.ConsumerSettings) if both else (kind,))]


def _default(kind: type[outbox.settings.Settings], field: str, default_text: str) -> str:
    info = kind.model_fields[field]
    if info.is_required():
        return "required"
    value = info.get_default(call_default_factory=True)
    if not value and value != 0:
        return default_text
    if isinstance(value, bool):
        return "yes" if value else "no"
    shown = f"`{value:g}`" if isinstance(value, float) else f"`{value}`"
    if field.endswith("_seconds") and value >= 3600:
        return f"{shown} ({_format_duration(value, {'day': 86_400, 'hour': 3600})})"
    return f"{shown} ({value >> 20} MiB)" if field.endswith("_bytes") else shown


def _allowed(kind: type[outbox.settings.Settings], field: str) -> str:
    """Describe the allowed range of a number."""
    minimum = maximum = ""
    for rule in kind.model_fields[field].metadata:
        if isinstance(rule, annotated_types.Ge):
            minimum = _number(rule.ge)
        elif isinstance(rule, annotated_types.Gt):
            minimum = f"more than {_number(rule.gt)}"
        elif isinstance(rule, annotated_types.Le):
            maximum = _number(rule.le)
    return _range(minimum, maximum)


def _number(value: Any) -> str:
    return f"{value:.12g}"


def _range(minimum: str, maximum: str) -> str:
    if minimum and maximum:
        return f"{minimum}, at most {maximum}" if " " in minimum else f"{minimum} to {maximum}"
    if maximum:
        return f"at most {maximum}"
    return f"{minimum} or more" if minimum and " " not in minimum else minimum


def _format_duration(value: float, units: dict[str, int]) -> str:
    unit, size = next((unit, size) for unit, size in units.items() if value % size == 0 or size == 3600)
    return f"{value / size:g} {unit}{'s' * (value != size)}"


# --- commands ------------------------------------------------------------------------------------------------------


#: Options that mean the same in every command. Only the page's introduction describes them.
COMMON_OPTIONS = {"--schema", "--json", "--yes", "--dry-run", "--log-level", "--log-format"}


def commands(application: typer.Typer) -> Iterator[str]:
    """Render each command's synopsis, help and parameters."""
    outbox.cli.commands.unwrap_help(application)
    yield from _command(typer.main.get_command(application), str(application.info.name))


def _command(command: Any, name: str) -> Iterator[str]:
    """Render a command or group."""
    if group := getattr(command, "commands", None):
        for each, inner in group.items():
            yield from _command(inner, f"{name} {each}")
        return
    shown = [param for param in command.params if not param.hidden]
    usage = [_argument(param) for param in shown if _is_argument(param)]
    described = [param for param in shown if param.opts[0] not in COMMON_OPTIONS]
    common = [f"`{param.opts[0]}`" for param in shown if param not in described]
    yield f"\n### {name}\n"
    yield f"`{' '.join([name, *usage, '[OPTIONS]'])}`\n"
    yield from (f"{_help_paragraph(paragraph)}\n" for paragraph in command.help.split("\n\n"))
    if described:
        yield "| Argument or option | Meaning |\n|---|---|"
        yield from map(_parameter, described)
        yield ""
    if common:
        yield f"Common options: {', '.join(common)}."


def _is_argument(param: Any) -> bool:
    return bool(param.param_type_name == "argument")


def _help_paragraph(text: str) -> str:
    """Convert a paragraph of a command's help, and format the command that ends an example as code."""
    if example := re.fullmatch(r"Example: ([^`]*: )?([^`]+)", " ".join(text.split())):
        return f"Example: {example[1] or ''}`{example[2]}`"
    return _prose(text).replace("\\|", "|")


def _argument(param: Any) -> str:
    word = (param.metavar or param.name.upper()).strip("[].") + ("…" if param.nargs == -1 else "")
    return word if param.required else f"[{word}]"


def _option(param: Any) -> str:
    names = ", ".join([*param.opts, *param.secondary_opts])
    if param.is_flag:
        return names
    return f"{names} {param.metavar or param.name.rpartition('_')[2].upper()}"


def _parameter(param: Any) -> str:
    assert param.help, f"{param.opts[0]} has no help"
    sentences = [_prose(param.help)]
    default = param.default
    if isinstance(default, str | int | float) and not isinstance(default, bool) and default != "":
        sentences.append(f"Default: `{default if isinstance(default, str) else _number(default)}`.")
    if allowed := _range(_bound(param, "min"), _bound(param, "max")):
        sentences.append(f"Allowed: {allowed}.")
    name = _argument(param).strip("[]") if _is_argument(param) else _option(param)
    return f"| `{name}` | {' '.join(sentences)} |"


def _bound(param: Any, name: str) -> str:
    value = getattr(getattr(param, "type", param), name, None)  # older versions of Typer keep it in Click's type
    return "" if value is None else _number(value)


# --- findings and log records --------------------------------------------------------------------------------------


def findings() -> Iterator[str]:
    """Render each code of the doctors with its messages and remedies. One that can fail omits its passing messages."""
    for code, found in _by_name(messages.findings()).items():
        problems = [each for each in found if each.level != "ok"] or found
        yield f"\n### {code}\n"
        for each in problems:
            text = _prose(each.text) or "(the message gives the cause)"
            remedy = f"<br>*Remedy:* {_prose(each.remedy)}" if each.remedy else ""
            yield f"* **{each.level.capitalize()}:** {text}{remedy}"


def log_actions() -> Iterator[str]:
    """Render each log action with its levels and messages."""
    yield "| Action | Level | Messages |\n|---|---|---|"
    for action, found in _by_name(messages.records()).items():
        levels = [level for level in messages.LEVELS if any(each.level == level for each in found)]
        texts = dict.fromkeys(_prose(each.text) for each in found if each.text)
        shown = "<br>".join(texts) or "See [below](#actions-with-varying-messages)."
        yield f"| `{action}` | {', '.join(levels) or 'varies'} | {shown} |"


def _by_name(found: list[messages.Message]) -> dict[str, list[messages.Message]]:
    groups: dict[str, list[messages.Message]] = {}
    for each in sorted(dict.fromkeys(found), key=lambda each: each.name):
        groups.setdefault(each.name, []).append(each)
    return groups


# --- tables, errors, wire, API -------------------------------------------------------------------------------------


#: Tables that applications and operators query. The others hold internal state, so they are only named.
QUERIED_TABLES = {"outbox", "processed_messages", "entity_versions", "dead_letters"}
#: Columns of those tables that hold internal state, and are also only named.
INTERNAL_COLUMNS = {
    "entity_versions": (
        "event_id",
        "event_version",
        "recorded_at",
        "stream_id",
        "first_version",
        "skipped",
        "tenant_event_id",
    ),
}


def tables(module: Any) -> Iterator[str]:
    """Render tables and columns from the metadata, which has the comments of the schema files."""
    found = module.metadata().tables.values()
    for table in (each for each in found if each.name in QUERIED_TABLES):
        yield f"\n### {table.name}\n\n{_markdown(table.info['doc'])}"
        yield "\n| column | type | meaning |\n|---|---|---|"
        omitted = INTERNAL_COLUMNS.get(table.name, ())
        for column in (each for each in table.columns if each.name not in omitted):
            key = "primary key" if column.primary_key else "" if column.nullable else "not null"
            kind = str(column.type.compile(dialect=dialect())).lower().replace(" with time zone", "tz")
            yield f"| `{column.name}` | {kind}{', ' * bool(key)}{key} | {_markdown(column.doc or '')} |"
        if omitted:
            yield f"\nIts internal columns are {', '.join(f'`{name}`' for name in omitted)}."
    internal = (f"`{table.name}`" for table in found if table.name not in QUERIED_TABLES)
    yield f"\nThe internal tables are {', '.join(internal)}."


#: Errors that relays and workers handle themselves, with the page that tells an operator what to do.
OPERATIONAL_ERRORS = {
    "UndecodableEntry": "docs/operations/dead-letters.md#resolving-dead-letters",
    "NotYetSafe": "docs/reference/settings.md#waiting-for-replicas-and-disks",
    "NodeUnavailable": "docs/operations/cluster.md#cluster",
    "StaleRelay": "docs/operations/failover.md#relays-on-copies",
    "RelayRefused": "docs/operations/failover.md#relays-on-copies",
    "StaleConsumer": "docs/operations/failover.md#restored-consumers",
}


def errors() -> Iterator[str]:
    """Render each error with its meaning, retryability and remedy. Those that services handle are only named."""
    harmless = []
    for name, kind in vars(outbox.errors).items():
        if not isinstance(kind, type) or kind is outbox.errors.OutboxError or name.startswith("_"):
            continue
        if name in OPERATIONAL_ERRORS:
            continue
        text = inspect.getdoc(kind) or ""
        text, _, attributes = text.partition("\n\nAttributes:\n")
        meaning, _, remedy = text.partition("\n\nTo do: ")
        assert remedy, f"{name} has no 'To do:' paragraph in its docstring"
        if remedy.startswith("nothing."):
            harmless.append(f"`{name}`")
            continue
        retryable = " Retryable." * kind.retryable
        parent = next(base for base in kind.__mro__[1:] if not base.__name__.startswith("_"))
        anchor = "other-errors" if parent.__name__ in OPERATIONAL_ERRORS else parent.__name__.lower()
        inheritance = f" Subclass of [{parent.__name__}](#{anchor})." * (parent is not outbox.errors.OutboxError)
        yield f"\n## {name}\n\n{_markdown(meaning)}{inheritance}{retryable}\n"
        yield f"**Action:** {_markdown(remedy)}" + "\n" * bool(attributes)
        for attribute in re.split(r"\n(?=    \w)", attributes) if attributes else []:
            field, _, label = attribute.strip().partition(": ")
            yield f"* `{field}`: {_markdown(label)}"
    yield f"\n## Other errors\n\nRelays and workers recover from these by themselves: {', '.join(harmless)}."
    links = (f"[`{name}`](../{page.removeprefix('docs/')})" for name, page in OPERATIONAL_ERRORS.items())
    yield f"\nThey also handle these, whose causes can need an operator: {', '.join(links)}."


def wire() -> Iterator[str]:
    """Extract the wire format from the envelope package's docstring."""
    text = inspect.getdoc(outbox.envelope) or ""
    yield text[text.index("| field") : text.index("No I/O here")].rstrip().replace("``", "`")


def metrics(exporter: str) -> Iterator[str]:
    """Render the metrics of one exporter: relay, consumer, both or state."""
    yield "| metric | kind | labels | meaning |\n|---|---|---|---|"
    for metric in outbox.metrics.METRICS:
        if metric.exporter == exporter:
            labels = ", ".join(f"`{label}`" for label in metric.labels)
            yield f"| `{metric.name}` | {metric.kind} | {labels} | {_markdown(metric.help)} |"


def api() -> Iterator[str]:
    """Render a mkdocstrings directive for each top-level export."""
    for package in (outbox, consumer):
        summary = package.__doc__.splitlines()[0]
        yield f"\n## {package.__name__}\n\n{_markdown(summary)}\n"
        for name in package.__all__:
            yield f"::: {package.__name__}.{name}"
            if name == "Consumer":
                yield _with_inherited_members(consumer.Consumer)


def _with_inherited_members(kind: type) -> str:
    """Return the options for a class whose base is internal. By default, mkdocstrings lists inherited members first."""
    members = [name for each in kind.__mro__ for name in vars(each) if not name.startswith("_")]
    return f"    options: {{show_bases: false, inherited_members: true, members: {json.dumps(members)}}}"


def public_modules() -> Iterator[str]:
    """Render the released API, one row per module."""
    released = (ROOT / "tests/project/released/api.txt").read_text()
    modules: dict[str, set[str]] = {}
    for module, name in re.findall(r"^([\w.]+):(\w+)", released, re.MULTILINE):
        modules.setdefault(module, set()).add(f"`{name}`")
    yield "| module | names |\n|---|---|"
    for module, names in sorted(modules.items()):
        yield f"| `{module}` | {', '.join(sorted(names))} |"


# --- results and formatting ----------------------------------------------------------------------------------------


def behavior() -> Iterator[str]:
    """Render each library's results in `make bench-failures`."""
    found = json.loads((ROOT / "benchmarks/behavior.json").read_text())
    libraries = found["libraries"]
    yield "| | " + " | ".join(f"{name} {info['version']}" for name, info in libraries.items()) + " |"
    yield "|---" * (len(libraries) + 1) + "|"
    passed_by_all = []
    for row in found["rows"]:
        cells = [info["cells"][row] for info in libraries.values()]
        if all(cell["good"] and cell["text"] == cells[0]["text"] for cell in cells):
            passed_by_all.append(row[0].lower() + row[1:])
        else:
            yield f"| {row} | " + " | ".join(f"{'✓' if cell['good'] else '✗'} {cell['text']}" for cell in cells) + " |"
    if passed_by_all:
        yield f"\nEvery library also passes these scenarios: {'; '.join(passed_by_all)}."
    dates = " and ".join(sorted({info["date"] for info in libraries.values()}))
    yield f"\nTested on {dates}, with commit {libraries['outbox-consumer']['commit']} of this library."


def evidence() -> Iterator[str]:
    """Render the latest result of each verification program."""
    yield "| command | commit | date | results |\n|---|---|---|---|"
    for name, found in EVIDENCE.items():
        labels = [label for label in found if label not in ("commit", "date", "rows")]
        figures = [f"{label} {_format_value(found[label])}" for label in labels]
        yield f"| `make {name}` | {found.get('commit', 'unknown')} | {found['date']} | {', '.join(figures)} |"


def sabotages() -> Iterator[str]:
    """Render each removed safeguard with the checks that detected it, omitting their durations."""
    core, slow = (
        {row["safeguard removed"]: row["detected by"] for row in EVIDENCE[name]["rows"]}
        for name in ("sabotage ARGS='--by core'", "sabotage")
    )
    yield "| safeguard removed | core test that fails | also detected by |\n|---|---|---|"
    for safeguard in core | slow:
        if safeguard != "none":  # the control run
            test = f"`{core[safeguard]}`" if safeguard in core else "not applicable"
            yield f"| {safeguard} | {test} | {re.sub(r' after [0-9]+ s', '', slow.get(safeguard, 'not run'))} |"


def configurations() -> Iterator[str]:
    """Render the configurations of `make matrix`, grouped by result."""
    results: dict[str, list[str]] = {}
    for row in EVIDENCE["matrix"]["rows"]:
        results.setdefault(row["result"], []).append(row["configuration"])
    yield from (f"* **{result.capitalize()}:** {'; '.join(names)}." for result, names in results.items())


def _format_value(value: Any) -> str:
    return f"{value:,}" if isinstance(value, int | float) else _markdown(value)


def _markdown(text: str | None) -> str:
    """Convert a docstring to Markdown with one line per paragraph and escaped pipes."""
    paragraphs = [" ".join(each.split()).replace("``", "`") for each in (text or "").split("\n\n")]
    return _link_pages("\n\n".join(paragraphs)).replace("|", "\\|")


def _prose(text: str) -> str:
    """Convert terminal text, in which only backticks are markup."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()).replace("``", "`"))
    parts[::2] = [re.sub(r"[*\[]|(?<!\w)_", r"\\\g<0>", part).replace("<", "&lt;") for part in parts[::2]]
    return _markdown("".join(parts))


#: Messages cite a page's title, or "Title > Heading", because an installed package has no docs directory.
MANUAL_CITATION = re.compile(r'"([^"]+)" in the manual')


def _link_pages(text: str) -> str:
    """Convert citations of the manual, and the paths in comments, such as docs/glossary.md#heading, to links."""

    def link(found: re.Match[str]) -> str:
        page = ROOT / found[1]
        if found[2] is None:
            return _link(page, None)
        [heading] = [each for each in _headings(page) if _anchor(each) == found[2]]
        return _link(page, heading)

    text = re.sub(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", link, text)
    return MANUAL_CITATION.sub(lambda found: manual_link(found[1]), text)


def manual_link(citation: str) -> str:
    """Return a link to the cited page or section. Raise LookupError if the manual lacks it."""
    title, _, heading = citation.partition(" > ")
    for page in sorted((ROOT / "docs").rglob("*.md")):
        headings = _headings(page)
        if headings[:1] == [title] and (not heading or heading in headings):
            return _link(page, heading or None)
    raise LookupError(f"the manual has no heading {citation}")


def _link(page: Path, heading: str | None) -> str:
    target = page.name if page.parent == PAGES else f"../{page.relative_to(ROOT / 'docs')}"
    if heading is None:
        return f"[{_headings(page)[0]}]({target})"
    return f"[{heading}]({target}#{_anchor(heading)})"


def _headings(page: Path) -> list[str]:
    return re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


#: Written by `make bench-publish`.
BENCHMARKS = json.loads((PAGES / "benchmarks.json").read_text())
#: Written by `tests/proof/evidence.py`.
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
    "findings": findings,
    "log-actions": log_actions,
    "errors": errors,
    "wire": wire,
    "metrics-relay": lambda: metrics("relay"),
    "metrics-consumer": lambda: metrics("consumer"),
    "metrics-both": lambda: metrics("both"),
    "metrics-state": lambda: metrics("state"),
    "api": api,
    "public-modules": public_modules,
    "behavior-libraries": behavior,
    "evidence": evidence,
    "evidence-matrix": configurations,
    "evidence-sabotage": sabotages,
    "benchmarks-first": lambda: manual.first(BENCHMARKS),
    "benchmarks-capacity": lambda: capacity.markdown(BENCHMARKS),
    "benchmarks-setting": lambda: manual.setting(BENCHMARKS),
    **{f"benchmarks-{suite}": partial(manual.markdown, BENCHMARKS, suite) for suite in SUITES},
}


def pages() -> list[Path]:
    """Return the pages that can contain generated sections."""
    others = (
        "README.md",
        "benchmarks/README.md",
        "docs/explanation/comparison.md",
        "docs/explanation/evidence.md",
        "docs/operations/concurrency.md",
        "tests/results.md",
    )
    return [*sorted(PAGES.glob("*.md")), *map(ROOT.joinpath, others)]


def refreshed(page: str) -> str:
    """Return the page text with its generated sections updated."""
    return PART.sub(lambda found: found[1] + "\n".join(PARTS[found[2]]()).strip("\n") + "\n\n" + found[3], page)


def main() -> None:
    for page in pages():
        before = page.read_text()
        if (after := refreshed(before)) != before:
            page.write_text(after)
            print(f"written: {page.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
