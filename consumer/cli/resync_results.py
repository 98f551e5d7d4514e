"""The results of the ``resync`` command, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

from consumer.copies.definition import KeptCopy
from consumer.copies.phases import Found, Resync
from outbox.diagnostics.judge.copies import FROZEN_REMEDY
from outbox.text.counts import format_count
from outbox.transport.copies import Differences


@dataclass(frozen=True, slots=True)
class Result:
    """The comparison of one copy with one outbox. It has either an outcome or an error."""

    copy: KeptCopy
    table: str
    outbox: str = ""
    outcome: Resync | None = None
    samples: Found = field(default_factory=dict)
    absent: list[str] = field(default_factory=list)
    frozen: list[str] = field(default_factory=list)
    pending_deletions: int = 0
    error: str | None = None

    @property
    def has_wrong_data(self) -> bool:
        return bool(self.frozen or (self.outcome and self.outcome.differences.wrong))

    @property
    def deletions(self) -> int:
        """After a check, the number of rows that a resync would delete."""
        return self.outcome.differences.extra + self.pending_deletions if self.outcome else 0


def result_json(result: Result) -> dict[str, Any]:
    outcome = result.outcome
    counts = None
    if outcome:
        counts = asdict(outcome.differences)
        del counts["rejected_key"]
    return {
        "table": result.table,
        "topic": result.copy.topic,
        "outbox": result.outbox or None,
        "error": result.error,
        "counts": counts,
        "keys": result.samples,
        "absent": result.absent,
        "frozen": result.frozen,
        "is_searched_for_extra_rows": bool(outcome and not (outcome.outboxes or outcome.shared_with)),
    }


def result_lines(result: Result, outcome: Resync, *, is_check: bool) -> Iterator[str]:
    """Yield the counts, and then the details."""
    found = outcome.differences
    counts = f"{found.missing:,} missing, {found.extra:,} extra, {found.different:,} different"
    if found.missing or found.extra or found.different:
        counts += "; nothing was changed" if is_check else "; these rows were corrected"
    if uncorrected := found.rejected + found.kept + found.undone:
        counts += f"; {format_count(uncorrected, 'row')} still wrong"
    yield counts
    if is_check:
        yield from _proposed_changes(found, result.samples)
    elif found.behind:
        yield f"{format_count(found.behind, 'row')} brought up to date ahead of events that had not been applied"
    if result.pending_deletions:
        yield f"a resync would delete {result.pending_deletions:,} of those rows ahead of their events"
    yield from _uncorrected(outcome, result.samples)
    yield from _not_compared(result, outcome)


def _proposed_changes(found: Differences, samples: Found) -> Iterator[str]:
    for kind, verb in {"missing": "insert", "extra": "delete", "different": "update"}.items():
        if getattr(found, kind):
            yield f"a resync would {verb} {_rows(found, samples, kind)}"
    if found.behind:
        yield f"{format_count(found.behind, 'row')} only behind events that can still arrive"


def _uncorrected(outcome: Resync, samples: Found) -> Iterator[str]:
    found = outcome.differences
    if found.rejected:
        first = f"the first has the key {found.rejected_key!r}: {outcome.error}"
        yield f"{format_count(found.rejected, 'row')} could not be stored or deleted; {first}"
    if found.undone:
        yield f"a trigger or rule of the table undid the correction of {_rows(found, samples, 'undone')}"
    if found.kept and outcome.rollout == "running":
        yield f"{format_count(found.kept, 'row')} not deleted, because workers that may not keep the copy are running"
    elif found.kept:
        yield f"{format_count(found.kept, 'row')} not deleted, because the source has keys that the copy cannot store"


def _not_compared(result: Result, outcome: Resync) -> Iterator[str]:
    if outcome.outboxes:
        names = ", ".join(name or "the unnamed one" for name in outcome.outboxes)
        yield f"extra rows were not looked for, because several outboxes publish topic {result.copy.topic}: {names}"
    if outcome.shared_with:
        yield f"extra rows were not looked for, because the table also keeps {', '.join(outcome.shared_with)}"
    if result.frozen:
        yield f"outdated, because the source no longer publishes a field for them: {', '.join(result.frozen)}"
        yield FROZEN_REMEDY
    if own := [column for column in result.absent if column not in result.frozen]:
        yield f"not compared, because the source publishes no field for them: {', '.join(own)}"


def _rows(found: Differences, samples: Found, kind: str) -> str:
    """Return the number of rows of one kind, and the first keys."""
    count = getattr(found, kind)
    keys = [repr(key) for key in samples[kind]]
    if count > len(keys):
        keys.append("…")
    return f"{format_count(count, 'row')}: {', '.join(keys)}"
