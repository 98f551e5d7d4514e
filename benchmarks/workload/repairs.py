"""An operator's changes to a site of `benchmarks.harness.history`, each with a query that proves its effect.

Their texts and queries may use the site's names.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated

from __future__ import annotations

from typing import NamedTuple


class Repair(NamedTuple):
    """A command, or an action of the dashboard.

    Attributes:
        text: A command line, or the path to which a form is posted, with the filter of its confirmation page.
        remaining: Counts the work that is left. The count must be positive beforehand, and zero afterwards.
        setup: Creates a condition that the site lacks, such as one that would take an hour to arise.
        page: The page with an action's form, unless that is its confirmation page.
    """

    text: str
    remaining: str
    setup: str = ""
    page: str = ""


_DEAD = "SELECT count(*) FROM dead_letters WHERE consumer = 'billing'"
_WAITING = "SELECT count(*) FROM message_failures WHERE consumer = 'billing'"
_PAUSED = "FROM consumer_pauses WHERE consumer = 'billing'"
_CANCELLED = "FROM processed_messages WHERE consumer = 'mailer' AND outcome = 'cancelled'"

#: The dashboard offers this action only while a worker is running.
RUN_NOW = Repair(
    "/consumers/mailer/run",
    "SELECT count(*) FROM consumer_schedules WHERE last_job_id IS NULL",
    page="/consumers/mailer/",
)
#: These and the commands run in order, after the workers have stopped.
ACTIONS = (
    Repair("/consumers/pause", f"SELECT 1 - count(*) {_PAUSED}", page="/consumers/billing/"),
    Repair("/consumers/resume", f"SELECT count(*) {_PAUSED}", page="/consumers/billing/"),
    Repair("/jobs/mail/{job}/cancel", f"SELECT 1 - count(*) {_CANCELLED} AND event_id = %(job)s"),
    Repair(
        "/jobs/mail/cancel",
        f"SELECT %(jobs)s::int - count(*) {_CANCELLED} AND event_id <> (SELECT last_job_id FROM consumer_schedules)",
    ),
    Repair(
        "/dead/billing/retry",
        f"{_WAITING} AND next_attempt_at > now()",
        # The action skips events that are already due.
        setup="UPDATE message_failures SET next_attempt_at = now() + interval '1 day' WHERE consumer = 'billing'",
    ),
    Repair(
        "/dead/billing/skip-gap?reason=gap",
        f"{_WAITING} AND NOT past_gap",
        setup="""
            UPDATE message_failures SET reason = 'gap', version = 2, next_attempt_at = now() + interval '1 day'
            WHERE consumer = 'billing'
        """,
    ),
    Repair("/dead/billing/give-up?reason=gap", _WAITING),
    Repair("/dead/billing/discard?reason=given_up", f"{_DEAD} AND reason = 'given_up'"),
    Repair("/dead/billing/requeue?id={number}", f"{_DEAD} AND id = %(number)s"),
    Repair("/dead/billing/requeue", _DEAD),
)
COMMANDS = (
    Repair("consumer jobs requeue mailer {dead_job}", "SELECT count(*) FROM dead_letters WHERE consumer = 'mailer'"),
    Repair(
        "consumer gaps dismiss billing --yes",
        "SELECT count(*) FROM consumer_gaps WHERE consumer = 'billing'",
        setup="""
            INSERT INTO consumer_gaps (consumer, stream, state, cause, through, remainder)
            SELECT consumer, topic, 'skipped', 'late', 1, 0 FROM consumer_retention WHERE consumer = 'billing'
            ON CONFLICT DO NOTHING
        """,
    ),
    Repair(
        "consumer adopt billing --yes",
        "SELECT count(*) FROM consumer_positions WHERE refused_since IS NOT NULL",
        setup="UPDATE consumer_positions SET refused_since = now(), refused_until = now() WHERE consumer = 'billing'",
    ),
    Repair(
        "consumer forget billing --yes",
        "SELECT count(*) FROM consumer_retention WHERE consumer = 'billing'",
        setup="UPDATE consumer_retention SET seen_at = now() - interval '2 hours' WHERE consumer = 'billing'",
    ),
)
