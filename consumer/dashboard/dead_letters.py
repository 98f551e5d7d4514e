"""Pages for searching, viewing, requeuing and discarding dead letters, built on `consumer.dead_letters`."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final

from flask import Blueprint, abort, render_template, request
from flask.typing import ResponseReturnValue

from consumer.cli.dead_letters import selection_of
from consumer.dashboard.reach import ANSWER_SECONDS, reached
from consumer.ledger import Connection, Operations, Selection
from consumer.operations.dead_letters import Progress, choose, discard, requeue
from consumer.operations.views import STAY, fields_shown, pairs_of
from outbox.postgres import schema as schemas
from outbox.settings import DashboardSettings
from outbox.store import Store
from outbox.transport.base import CONSUMER_NAME

#: Dead letters per page.
_SHOWN: Final = 100
#: Time limits for an action and for its preview, after which the page reports partial progress.
_WORK_SECONDS, _FORESEE_SECONDS = 10.0, 1.0
#: Search filters, as in `consumer dead list`.
_WORDS: Final = ("reason", "type", "topic", "key", "since", "until")


@dataclass(frozen=True, slots=True)
class Action:
    """The display text of a dead-letter action."""

    name: str
    verb: str
    done: str
    says: str


_ACTIONS: Final = {
    "requeue": Action(
        "requeue", "Requeue", "requeued",
        "The handler runs again at once, with all attempts and the same event id. What was applied after all is not applied "
        "again.",
    ),
    "discard": Action(
        "discard", "Discard", "discarded",
        "What is discarded is deleted with its payload, and cannot be brought back. Its event is never applied, also if it comes "
        "again.",
    ),
}  # fmt: skip


def pages(settings: DashboardSettings, schema: str) -> Blueprint:
    """Create the blueprint for ``/dead``."""
    found = Blueprint("dead", __name__, url_prefix="/dead")

    @contextmanager
    def opened(name: str) -> Iterator[tuple[Connection, Operations]]:
        if not CONSUMER_NAME.fullmatch(name):
            abort(404)
        with reached(settings) as connection:
            schemas.check_revision(connection, "consumer", schema)
            yield connection, Operations(name, schema)

    @found.get("/")
    def consumers() -> ResponseReturnValue:
        with reached(settings) as connection, schemas.answering(connection, ANSWER_SECONDS):
            dead = Store(settings.schema_name).put_aside(connection, schema, "dead_letters")
            if dead is None:
                schemas.check_revision(connection, "consumer", schema)
            names = sorted({name for _, name in dead or ()})
            sums = {name: Operations(name, schema).sums(connection) for name in names}
        return render_template("consumers.html", sums=sums)

    @found.get("/<name>/")
    def letters(name: str) -> ResponseReturnValue:
        after = min(request.args.get("after", 0, type=int), 2**63 - 1)
        with opened(name) as (connection, operations), schemas.answering(connection, ANSWER_SECONDS):
            selection = replace(_searched(connection, operations), after=after, limit=_SHOWN + 1)
            with connection.transaction():
                some = list(operations.letters(connection, selection))
            kinds = operations.kinds(connection, Selection(), 50)
        return render_template(
            "letters.html", name=name, letters=some[:_SHOWN], more=len(some) > _SHOWN, kinds=kinds,
            total=sum(number for _, _, number in kinds), search=_search(), reasons=sorted({reason for reason, _, _ in kinds}),
        )  # fmt: skip

    @found.get("/<name>/<int:number>")
    def letter(name: str, number: int) -> ResponseReturnValue:
        payload = "payload" in request.args
        with (
            opened(name) as (connection, operations),
            schemas.answering(connection, ANSWER_SECONDS),
            connection.transaction(),
        ):
            whole = next(operations.letters_whole(connection, Selection(numbers=(number,))), None)
        if whole is None:
            abort(404)
        fields = fields_shown(pairs_of(whole[1]), payload)
        return render_template("letter.html", name=name, letter=whole[0], fields=fields, payload=payload)

    @found.get("/<name>/<any(requeue, discard):what>")
    def confirm(name: str, what: str) -> ResponseReturnValue:
        """Preview the action and the number of dead letters affected."""
        if settings.dashboard_read_only:
            abort(403, "This dashboard is read-only.")
        with opened(name) as (connection, operations):
            with schemas.answering(connection, ANSWER_SECONDS):
                now = operations.now(connection)
                selection = _searched(connection, operations)
                # Exclude events dead-lettered after this preview.
                until = min(now, selection.until or now)
                chosen = choose(connection, operations, replace(selection, until=until))
            foreseen = Progress()
            if what == "requeue":
                foreseen = _taken(requeue(connection, operations, chosen, dry_run=True), _FORESEE_SECONDS)
        return render_template(
            "confirm.html", name=name, action=_ACTIONS[what], chosen=chosen, foreseen=foreseen, stay=STAY,
            search=_search() | {"until": until.isoformat()}, ids=request.args.getlist("id"),
        )  # fmt: skip

    @found.post("/<name>/<any(requeue, discard):what>")
    def act(name: str, what: str) -> ResponseReturnValue:
        """Run the action up to the time limit. The result page has a button to continue."""
        with opened(name) as (connection, operations):
            chosen = choose(connection, operations, _searched(connection, operations))
            steps = (requeue if what == "requeue" else discard)(connection, operations, chosen)
            progress = _taken(steps, _WORK_SECONDS)
        return render_template(
            "done.html", name=name, action=_ACTIONS[what], chosen=chosen, progress=progress, stay=STAY,
            search=_search(), ids=request.form.getlist("id"),
        )  # fmt: skip

    return found


def _taken(steps: Iterator[Progress], seconds: float) -> Progress:
    """Run steps until `seconds` have passed, and return the latest progress."""
    end = time.monotonic() + seconds
    progress = next(steps, Progress())
    while time.monotonic() < end and (more := next(steps, None)):
        progress = more
    return progress


def _search() -> dict[str, str]:
    """Return the request's non-empty search filters."""
    return {word: value for word in _WORDS if (value := request.values.get(word, "").strip())}


def _searched(connection: Connection, operations: Operations) -> Selection:
    """Select the checked dead letters, or else those that match the search."""
    search, ids = _search(), request.values.getlist("id") or None
    reason, type, topic, key, since, until = (search.get(word) for word in _WORDS)
    everything = request.method == "GET"  # GET is read-only, so it needs no filter
    return selection_of(connection, operations, ids, reason, type, topic, key, since, until, all_of_them=everything)
