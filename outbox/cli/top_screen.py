"""`outbox top`: a read-only live status display, with problems first.

Rich renders in its own thread. While the main thread is blocked on a server, the display shows the age of its data.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import termios
import textwrap
import time
import tty
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

import psycopg
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from outbox import clock
from outbox.diagnostics.findings import Level
from outbox.diagnostics.judge.consumers import ungrouped_failures
from outbox.diagnostics.judge.problems import problems
from outbox.diagnostics.judge.states import consumer_states
from outbox.diagnostics.models import GroupStatus, StreamStatus
from outbox.diagnostics.rates import RESPONSE_TIMEOUT_SECONDS, StatusSnapshot, sample_rates, take_snapshot, unsealed
from outbox.envelope import QUEUE_PREFIX, is_queue
from outbox.errors import OutboxError
from outbox.settings import RelaySettings
from outbox.text.counts import format_number
from outbox.text.formatting import format_duration, one_line, plain

#: Number of snapshots in the rate charts.
_HISTORY = 40
_BARS = "▁▂▃▄▅▆▇█"
#: Output width without a terminal, in columns.
_WIDTH = 160


class Screen:
    """The renderable display. `snapshots` and `error` are updated concurrently with rendering."""

    def __init__(self, schema: str) -> None:
        self.schema = schema
        self.snapshots: list[StatusSnapshot] = []  # never changed in place: another thread reads it
        self.error: str | None = None
        self._started_at = clock.monotonic()

    def refresh(self, settings: RelaySettings, consumer_schema: str) -> None:
        """Take a snapshot. Server errors are displayed instead of raised."""
        try:
            last = take_snapshot(settings, consumer_schema, self.snapshots[-1] if self.snapshots else None)
            self.snapshots = [*self.snapshots[1 - _HISTORY :], last]
            self.error = None
        except (psycopg.Error, OutboxError) as error:
            self.error = one_line(error)

    def __rich_console__(self, console: Console, _options: object) -> Iterator[RenderableType]:
        yield self.render(console.size.width, console.size.height if console.is_terminal else 10_000)

    def render(self, width: int, height: int) -> Group:
        """Render as much as fits, in order of importance."""
        last = self.snapshots[-1] if self.snapshots else None
        age = clock.monotonic() - (last.at if last else self._started_at)
        error = self.error
        if last is None:
            alert = error or f"waiting for the servers for {format_duration(age)}"
            return Group(*_alert_lines([("error", alert)], height, width))
        alerts: list[tuple[Level, str]] = []
        if error:
            alerts.append(("error", f"refresh failed; showing data from {format_duration(age)} ago: {error}"))
        elif age > 2 * RESPONSE_TIMEOUT_SECONDS:
            alerts.append(("error", f"the servers have not responded for {format_duration(age)}"))
        alerts += [(each.level, f"{each.what}. {each.do}") for each in problems(last.found)]
        head = [self._title(last), *self._rates(width)]
        warnings = _alert_lines(alerts, max(1, (height - len(head)) // 2), width)
        rest = height - len(head) - len(warnings)
        states = {each.name: each.state for each in consumer_states(last.found.status)}
        queues = _queues(last, states, width, max(0, rest // 3 if last.found.status.streams else rest))
        streams = _streams(last, states, width, rest - (queues.row_count + 1 if queues else 0))
        tables: list[RenderableType] = [table for table in (streams, queues) if table]
        return Group(head[0], *warnings, *head[1:], *tables)

    def _title(self, last: StatusSnapshot) -> Text:
        status = last.found.status
        words = [
            f"outbox {status.outbox} (schema {self.schema})" if status.outbox else f"outbox {self.schema}",
            time.strftime("%H:%M:%S"),
            f"relays {'?' if status.relays is None else status.relays}",
            f"{unsealed(last.found):,} awaiting a relay",
        ]
        if status.delayed_total is None:
            words.append("? delayed")
        elif status.delayed_total.events:
            words.append(f"{status.delayed_total.events:,} delayed")
        if not status.has_outbox:
            words = ["no outbox in this database", time.strftime("%H:%M:%S"), "relays and unpublished events unknown"]
        if status.memory_share is not None:
            words.append(f"Redis memory {status.memory_share:.0%}")
        return Text(" · ".join(words), style="bold", no_wrap=True, overflow="ellipsis")

    def _rates(self, width: int) -> list[Text]:
        rates = [each.rates for each in self.snapshots if each.rates]
        if not rates:
            return [Text("events per second: available after the next refresh", no_wrap=True, overflow="ellipsis")]
        series: dict[str, list[float | None]] = {
            "recorded": [each.recorded for each in rates],
            "published": [each.published for each in rates],
            "applied": [each.applied_by() for each in rates],
        }
        if not self.snapshots[-1].found.status.has_outbox:
            del series["recorded"]
        lines = []
        for name, values in series.items():
            bars = _bars([value or 0 for value in values[-max(1, width - 30) :]]) if len(values) > 1 else ""
            rate = "?" if values[-1] is None else f"{values[-1]:,.0f}"
            lines.append(Text(f"{name:9} {rate:>10}/s  {bars}", no_wrap=True, overflow="crop"))
        return lines


def _bars(values: Sequence[float]) -> str:
    top = max(values) or 1.0
    return "".join(_BARS[round(value / top * (len(_BARS) - 1))] for value in values)


def _alert_lines(alerts: Sequence[tuple[Level, str]], limit: int, width: int) -> list[Text]:
    """Wrap the alerts into at most `limit` lines. If they do not all fit, the last line counts the omitted ones."""
    lines: list[tuple[str, str]] = []
    for number, (level, alert) in enumerate(alerts):
        label, style = ("FAIL  ", "bold red") if level == "error" else ("warn  ", "yellow")
        wrapped = textwrap.wrap(plain(alert), max(width, 20), initial_indent=label, subsequent_indent=" " * len(label))
        room = limit - len(lines) - (number < len(alerts) - 1 and limit > 1)
        if lines and len(wrapped) > room:
            lines.append((f"{label}and {len(alerts) - number} more: see `outbox status`", style))
            break
        lines += [(line, style) for line in wrapped[:room]]
    return [Text(line, style=style, no_wrap=True, overflow="ellipsis") for line, style in lines[:limit]]


#: Column priorities. A narrow terminal drops the lowest first.
_STREAM_COLUMNS = {
    "stream": 9,
    "group": 9,
    "state": 6,
    "applied/s": 7,
    "behind": 8,
    "oldest": 6,
    "pending": 5,
    "waiting": 3,
    "dead": 4,
    "unpublished": 2,
    "entries": 1,
}
_QUEUE_COLUMNS = {
    "queue": 9,
    "consumer": 8,
    "state": 6,
    "done/s": 6,
    "ready": 9,
    "oldest": 7,
    "running": 5,
    "delayed": 2,
    "orphaned": 1,
    "waiting": 4,
    "dead": 3,
}


def _streams(last: StatusSnapshot, states: Mapping[str, str], width: int, height: int) -> Table | None:
    """Build a table with one row per group, largest backlog first, and then the failures that no group counts."""
    status = last.found.status
    streams = [stream for stream in status.streams if not is_queue(stream.stream)]
    rows = [(stream, group) for stream in streams for group in stream.groups or (None,)]
    rows.sort(key=lambda row: (-_behind(*row), row[0].stream))
    cells = [_cells(last, states, *row) for row in rows]
    for each in ungrouped_failures(last.found):
        failures = [format_number(each.waiting), format_number(each.dead)]
        cells.append([each.stream, each.consumer, states.get(each.consumer, "-"), *["-"] * 4, *failures, "-", "-"])
    return _table(_STREAM_COLUMNS, cells, width, height)


def _behind(stream: StreamStatus, group: GroupStatus | None) -> int:
    return group.unacknowledged if group else stream.unpublished or 0


def _cells(
    last: StatusSnapshot, states: Mapping[str, str], stream: StreamStatus, group: GroupStatus | None
) -> list[str]:
    entries = None if stream.error else stream.entries
    shared = [format_number(stream.unpublished), format_number(entries)]
    if group is None and stream.error:
        return [stream.stream, *["?"] * 8, *shared]
    if group is None:
        return [stream.stream, "no consumer", *["-"] * 7, *shared]
    rate = last.rates.applied.get((stream.stream, group.name)) if last.rates else None
    return [
        stream.stream,
        group.name,
        states[group.name],
        "?" if rate is None else f"{rate:,.0f}",
        format_number(group.unacknowledged),
        format_duration(group.unacknowledged_seconds or 0) if group.unacknowledged else "-",
        format_number(None if group.there is None else group.pending),
        format_number(group.waiting),
        format_number(group.dead),
        *shared,
    ]


def _queues(last: StatusSnapshot, states: Mapping[str, str], width: int, height: int) -> Table | None:
    """Build a table with one row per queue, most ready jobs first."""
    status = last.found.status
    rows = []
    groups: dict[tuple[str, str | None], GroupStatus] = {
        (each.stream, group.name): group for each in status.streams for group in each.groups
    }
    for queue in sorted(status.queues or (), key=lambda queue: (-queue.counts["ready"], queue.queue)):
        stream = queue.stream
        rates = last.rates.applied if last.rates else {}
        rate = rates.get((stream, queue.group or ""))
        group = groups.get((stream, queue.group))
        failures = [format_number(group.waiting), format_number(group.dead)] if group else ["-", "-"]
        rows.append(
            [
                stream.removeprefix(QUEUE_PREFIX),
                queue.group or "no consumer",
                states.get(queue.group or "", "-"),
                "-" if rate is None else f"{rate:,.0f}",
                format_number(queue.counts["ready"]),
                "-" if queue.oldest_ready_seconds is None else format_duration(queue.oldest_ready_seconds),
                format_number(queue.counts["running"]),
                format_number(queue.counts["delayed"]),
                format_number(queue.orphaned),
                *failures,
            ]
        )
    return _table(_QUEUE_COLUMNS, rows, width, height)


def _table(columns: Mapping[str, int], rows: Sequence[Sequence[str]], width: int, height: int) -> Table | None:
    """Build a table of the columns and rows that fit, or return None if it would have no rows."""
    if not rows or height < 2:
        return None
    names = list(columns)
    shown = [[plain(cell) for cell in row] for row in rows[: height - 1]]
    widths = [max(map(len, column)) for column in zip(names, *shown, strict=True)]
    kept = sorted(range(len(names)), key=lambda number: -columns[names[number]])
    while len(kept) > 2 and sum(widths[number] + 2 for number in kept) > width:
        kept.pop()
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="reverse")
    for number in sorted(kept):
        table.add_column(names[number], justify="left" if number < 3 else "right", no_wrap=True, overflow="ellipsis")
    if len(rows) > height - 1:
        shown[-1] = [f"and {len(rows) - height + 2} more", *[""] * (len(names) - 1)]
    for row in shown:
        table.add_row(*(Text(row[number]) for number in sorted(kept)))
    return table


def run(settings: RelaySettings, consumer_schema: str, interval_seconds: float) -> None:
    """Refresh until q or Ctrl-C. Without a terminal, print the status once, with rates over one second.

    Raises:
        SchemaError, psycopg.Error: The status query failed. Raised only without a terminal.
    """
    screen = Screen(settings.schema_name)
    if not sys.stdout.isatty():
        console = Console(width=int(os.environ.get("COLUMNS") or _WIDTH), highlight=False)
        screen.snapshots = [sample_rates(settings, consumer_schema)]
        console.print(screen)
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # restore the terminal on SIGTERM too
    with (
        suppress(KeyboardInterrupt),
        _keys() as wait_for_quit,
        Live(
            get_renderable=lambda: screen, screen=True, refresh_per_second=2, console=Console(highlight=False)
        ) as live,
    ):
        while True:
            screen.refresh(settings, consumer_schema)
            live.refresh()
            if wait_for_quit(interval_seconds):
                return


@contextmanager
def _keys() -> Iterator[Callable[[float], bool]]:
    """Disable echo and yield a function that waits up to the given seconds and returns whether q was pressed."""
    if not sys.stdin.isatty():
        yield lambda seconds: bool(time.sleep(seconds))  # type: ignore[func-returns-value]  # always False
        return

    def wait(seconds: float) -> bool:
        end = clock.monotonic() + seconds
        while (left := end - clock.monotonic()) > 0:
            if select.select([sys.stdin], [], [], left)[0] and os.read(sys.stdin.fileno(), 1) in (b"q", b""):
                return True
        return False

    before = termios.tcgetattr(sys.stdin)
    try:
        tty.setcbreak(sys.stdin)
        yield wait
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
