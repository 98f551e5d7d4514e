"""The overview's problems, each with links to the pages that resolve it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from flask import url_for

from outbox.diagnostics.judge.problems import BY_HARM, harm_rank, problems
from outbox.diagnostics.rates import StatusSnapshot
from outbox.doctor import Finding, warning
from outbox.envelope import is_queue
from outbox.text.counts import format_count
from outbox.transport import queue_of
from outbox.transport.reports import HOOK_FAILED

#: The doctor's codes for conditions that a snapshot also shows. Its findings are up to a minute older.
_IN_SNAPSHOT: Final = frozenset({*BY_HARM, "database-unavailable", "group-silent"})
#: The doctor's codes for the relay's privileges, which a read-only login is meant to lack.
_RELAY_PRIVILEGES: Final = frozenset({"database-rights", "redis-rights"})
#: The status of the jobs that a problem of a queue concerns.
_JOB_STATUSES: Final = {
    "dead-letters": "failed",
    "consumer-failing": "waiting",
    "consumer-retrying": "waiting",
    "events-parked": "waiting",
    "consumer-stalled": "running",
    "jobs-orphaned": "running",
    "group-behind": "ready",
}
#: Replacements for the remedies that name a command whose work the linked page does, by code.
_REMEDIES: Final = {
    "consumer-failing": "Fix the cause of the errors. The retries continue automatically.",
    "consumer-retrying": "The retries continue automatically.",
    "dead-letters": "There is no automatic retry. Fix the cause, then requeue or discard.",
    "group-behind": "Check whether long or hanging calls occupy its workers. If not, add processes.",
    "events-parked": "They wait for a handler, whose module may not be imported; for their handler to state an order; "
    "for an earlier version; or for earlier events of their key.",
    "operator-pause": "It runs nothing until you resume it.",
    "events-lost": "If the events were applied, run `consumer reconcile --repair`, and undo their effects or repeat "
    "the changes in the producer. Otherwise repeat the changes if they are needed. Then discard the dead letters.",
    "hook-failed": "Hooks are not retried. Do their work yourself, then discard the notices.",
    "oldest-transaction": "The doctor identifies it.",
}


def merge(snapshot: StatusSnapshot | None, findings: Iterable[Finding], *, read_only: bool = False) -> list[Finding]:
    """Merge current problems with the doctor's other findings, most harmful first. Its warnings become one entry."""
    merged = problems(snapshot.found) if snapshot else []
    additional = [finding for finding in findings if not snapshot or finding.code not in _IN_SNAPSHOT]
    if read_only and snapshot:
        additional = [finding for finding in additional if finding.code not in _RELAY_PRIVILEGES]
    merged += [finding for finding in additional if finding.level == "error"]
    if codes := [finding.code for finding in additional if finding.level == "warning"]:
        message = f"doctor reports {format_count(len(codes), 'warning')}"
        merged.append(warning("doctor", message, "Checks: " + ", ".join(dict.fromkeys(codes))))
    return sorted(merged, key=harm_rank)


def remedy(problem: Finding, snapshot: StatusSnapshot | None) -> str:
    """Return the remedy to show. A consumer in another database keeps the command, because its pages may lack data."""
    consumers = snapshot.found.status.consumers if snapshot else ()
    if problem.consumer and not any(each.name == problem.consumer and each.is_local for each in consumers):
        return problem.do
    return _REMEDIES.get(problem.code, problem.do)


def links(problem: Finding) -> dict[str, str]:
    """Return the URLs of the pages that resolve or explain a problem, by label."""
    workers = {"Workers": url_for("workers")} if problem.code in ("group-behind", "consumer-stalled") else {}
    return workers | _subject_links(problem)


def _subject_links(problem: Finding) -> dict[str, str]:
    code, name = problem.code, problem.consumer
    queues = [queue_of(topic) for topic in problem.topics if is_queue(topic)]
    if code in ("schedule-ahead", "schedule-blocked", "schedule-overdue") and name:
        return {f"Schedules of {name}": url_for("consumers.consumer", name=name, _anchor="schedules")}
    if queues and (code in _JOB_STATUSES or not name):
        status = _JOB_STATUSES.get(code, "ready")
        return {
            f"{status.capitalize()} jobs in {queue}": url_for("jobs.list_jobs", queue=queue, status=status)
            for queue in queues
        }
    if code == "hook-failed" and name:
        return {f"Notices of {name}": url_for("dead.list_dead_letters", name=name, reason=HOOK_FAILED)}
    if code in ("dead-letters", "events-lost") and name:
        return {f"Dead letters of {name}": url_for("dead.list_dead_letters", name=name)}
    if name:
        return {f"Consumer {name}": url_for("consumers.consumer", name=name)}
    if problem.topics:
        return {f"Topic {topic}": url_for("topics", search=topic) for topic in problem.topics}
    if code in ("relay-missing", "redis-unavailable"):  # no page can start a server
        return {}
    return {"Doctor": url_for("doctor")}
