"""The ``reconcile``, ``adopt`` and ``forget`` commands."""

from __future__ import annotations

import json
import sys
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from datetime import timedelta
from itertools import chain, islice
from typing import Annotated, Any

import typer

from consumer.cli.loading import load_or_report
from consumer.cli.options import Schema, Target, Yes, load_settings
from consumer.handlers import Consumer
from consumer.ledger import Ledger
from consumer.ledger.checkpoints import Checkpoints
from consumer.ledger.feeds import Feeds, topics_of
from consumer.ledger.lost_events import LostEvents
from consumer.ledger.outboxes import KnownOutbox
from consumer.ledger.owners import find_refused
from consumer.operations.lost_versions import repair_lost_version
from consumer.operations.publishers import published_outboxes, stream_owners
from consumer.operations.reconcile import Found, Report, repairable
from consumer.operations.reconcile import reconcile as compare
from consumer.processing.lending.startup import default_settings
from consumer.settings import ConsumerSettings
from outbox.cli import completion
from outbox.cli.commands import Json, Rate, confirm_or_abort, report_elapsed, signal_flag, with_progress
from outbox.cli.option_values import duration_parser
from outbox.diagnostics.connections import open_transport, opened
from outbox.errors import SchemaError, SettingsError, TransportError
from outbox.operations.replay import EVENTS_PER_SECOND, replay_positions
from outbox.postgres import connections
from outbox.postgres import schema as schemas
from outbox.settings import RelaySettings, address_from_environment, database_address
from outbox.store import Connection, Store
from outbox.text.formatting import format_duration, plain
from outbox.transport import Router, topic_of

#: A consumer seen within this period cannot be deregistered.
_INACTIVE_SECONDS = 3600.0
#: Keeps date subtraction within the range of datetime.
_MAX_DAYS = 365_000

_Name = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="The consumer's name, as shown by `consumer doctor`.", autocompletion=completion.consumers
    ),
]

#: Explains the values of `Report.uncompared_topics`.
_NOT_COMPARED = {
    "other_outbox": "another outbox publishes it; run the command again with that database as OUTBOX_DATABASE_URL",
    "unpublished": "this outbox has no events of it, and no other outbox is known to publish it",
}


def reconcile(
    target: Target,
    days: Annotated[
        float,
        typer.Option(
            parser=duration_parser("days", 0.001, _MAX_DAYS),
            metavar="DURATION",
            help="Compare events recorded within this time: days (at least 0.001), or a duration such as 12h.",
        ),
    ] = 7,
    repair: Annotated[
        bool,
        typer.Option(
            "--repair",
            help="Reset the versions that lost events have set, and republish missing events to this consumer only.",
        ),
    ] = False,
    rate: Rate = EVENTS_PER_SECOND,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, including every ID.")] = False,
    outbox_schema: Annotated[str | None, typer.Option(help="Default: OUTBOX_SCHEMA, else public.")] = None,
    schema: Schema = None,
    other_outbox: Annotated[
        list[str] | None,
        typer.Option(metavar="URL", help="The database of another outbox of this consumer (may be repeated)."),
    ] = None,
) -> None:
    """Compare an outbox (OUTBOX_DATABASE_URL, else DATABASE_URL) with this consumer's ledger (DATABASE_URL).

    Only the topics that the outbox publishes are compared, and the command fails if there is none.

    An event that the ledger lacks is missing once the consumer has acknowledged it. Until then it is only late.

    With several outboxes, run it for each. Extra events are found only if --other-outbox lists all the others.

    If a repair is interrupted, run it again; events processed since then are skipped. It is throttled like a replay.

    Exit code 0: no missing, extra or unrestorable events, and no reused IDs; 3: some were found, even if repaired.

    Example: consumer reconcile myapp.handlers:wallet --days 1 --repair
    """
    consumer = load_or_report(target)
    overrides: dict[str, Any] = default_settings([consumer])
    settings = load_settings(schema, **overrides)
    overrides |= {"schema_name": outbox_schema} if outbox_schema else {}
    if url := address_from_environment("OUTBOX_DATABASE_URL"):
        overrides["database_url"] = url
        overrides["name"] = None  # OUTBOX_NAME belongs to the service's own outbox
    relay_settings = RelaySettings(**overrides)
    try:
        urls = list(map(database_address, other_outbox or ()))
    except SettingsError as error:
        raise SettingsError(str(error).replace("DATABASE_URL", "--other-outbox", 1)) from None
    with opened(relay_settings) as (store, outbox, transport):
        with (
            outbox.transaction(),
            connections.connect(settings.database_url.get_secret_value(), "consumer reconcile") as ledger,
            report_elapsed("comparing"),
            ExitStack() as stack,
        ):
            others = [stack.enter_context(connections.connect(url, "consumer reconcile")) for url in urls]
            for other in others:
                _check_other_outbox(other, relay_settings.schema_name)
            schemas.check_revision(ledger, "consumer", settings.schema_name)
            started = Ledger(consumer.name, settings.schema_name).retention.start_times(ledger)
            try:
                clock_offsets = _clock_offsets(store, outbox, transport, started)
            except TransportError:
                if repair:  # a wrong start could deliver old events
                    raise
                clock_offsets = {}
            known_outboxes, owners = _ask_redis(consumer.topics, settings)
            now = store.events.now(outbox)
            report = compare(
                consumer,
                outbox,
                ledger,
                since=now - timedelta(days=days),
                now=now,
                transport=transport,
                outbox_schema=relay_settings.schema_name,
                ledger_schema=settings.schema_name,
                others=others,
                published=known_outboxes,
                clock_offsets=clock_offsets,
                owners=owners,
            )
        sys.stdout.writelines(f"{line}\n" for line in (_json(report) if as_json else _lines(report, consumer)))
        sys.stdout.flush()
        missing = Found()
        if repair:
            suppressed = _repair_versions(report, consumer.name, settings)
            for event_id, position in chain(suppressed.items(), repairable(report)):
                missing.add(event_id, position)
        if missing:
            stopping = signal_flag()
            steps = replay_positions(
                store,
                outbox,
                transport,
                relay_settings,
                missing.positions,
                consumer=consumer.name,
                events_per_second=rate,
                stopping=stopping,
            )
            done, published = False, 0
            try:
                for step in with_progress(steps, "repair", len(missing), lambda step: step.events):
                    published = step.events
                done = not stopping.is_set()
            finally:
                typer.echo(
                    f"{published:,} republished to {consumer.name} only"
                    + ("" if done else "; run the command again to finish"),
                    err=True,
                )
    if report.missing or report.extra or report.unrestorable or report.reused_ids:
        raise typer.Exit(3)


def _clock_offsets(store: Store, outbox: Connection, transport: Router, topics: Iterable[str]) -> dict[str, float]:
    """Return the seconds by which the outbox's clock is ahead of each topic's Redis clock."""
    times = transport.publication_times
    offsets = {}
    for topic in topics:
        streams = [head.stream for head in store.batches.heads(outbox) if topic_of(head.stream) == topic]
        if streams:
            # In this order, a delay makes the start later, so a skipped event never appears to be missing.
            redis_seconds = times.now(streams) / 1000
            offsets[topic] = store.events.now(outbox).timestamp() - redis_seconds
    return offsets


def _ask_redis(topics: Sequence[str], settings: ConsumerSettings) -> tuple[list[KnownOutbox], dict[str, set[str]]]:
    """Return the topics' outboxes and stream owners. A comparison can do without them."""
    try:
        with open_transport(settings) as router:
            return list(published_outboxes(router, topics)), stream_owners(router, topics, settings.lanes)
    except TransportError:
        return [], {}


def _check_other_outbox(other: Connection, schema: str) -> None:
    try:
        schemas.check_revision(other, "outbox", schema)
    except SchemaError as error:
        cause = str(error).partition("; ")[0]  # the general remedy names other settings
        raise SchemaError(
            f"--other-outbox: in database {other.info.dbname!r}, {cause}; pass a producer's migrated database"
        ) from None


def _repair_versions(report: Report, name: str, settings: ConsumerSettings) -> dict[uuid.UUID, int]:
    """Repair the lost versions, and return the ID and position of each event that they suppressed."""
    if not report.lost_versions:
        return {}
    queries = LostEvents(name, settings.schema_name)
    suppressed: dict[uuid.UUID, int] = {}  # with across_types, two versions can suppress one event
    repaired = 0
    with connections.connect(settings.database_url.get_secret_value(), "consumer reconcile", autocommit=True) as ledger:
        for found in report.lost_versions:
            if repair_lost_version(queries, ledger, found):
                repaired += found.correct != found.stored
                suppressed.update(found.suppressed)
    typer.echo(f"{repaired:,} versions reset", err=True)
    return suppressed


def _lines(report: Report, consumer: Consumer) -> Iterator[str]:
    source = f" of outbox {report.outbox}" if report.outbox else ""
    yield f"{report.compared:,} events{source} compared, {report.dead:,} of them dead-lettered"
    for topic, reason in report.uncompared_topics.items():
        yield f"{topic} was not compared: {_NOT_COMPARED[reason]}"
    if report.waiting:
        yield f"{report.waiting:,} of them are waiting for a retry; see: consumer waiting {consumer.name}"
    for label, found in (
        ("missing: not in the ledger", report.missing),
        ("late: not acknowledged yet", report.late),
        ("extra: not recorded in this outbox", report.extra),
    ):
        yield from _listed(label, found)
    if report.extra and consumer.has_queues:
        yield "jobs that were enqueued directly to Redis are also extra, because no outbox records them"
    if report.unrestorable:
        yield from _listed("unrestorable: their ledger rows were deleted, but not their versions", report.unrestorable)
        yield (
            "--repair cannot apply these events again; if their effects are lost, rebuild the data under a new "
            'consumer name (see "Rebuild a read model" in the manual)'
        )
    if report.reused_ids:
        yield from _listed("reused: different events have the ID, and only one is processed", report.reused_ids)
        yield (
            "--repair cannot apply the other events; unless they repeat the same fact, record them again with new IDs "
            '(see "Replay and reconciliation > Reused IDs" in the manual)'
        )
    if report.before_start:
        yield f'{report.before_start:,} events were published before the consumer began with start="latest"'
    if lost := _lost_keys(report):
        yield f"{len(lost):,} keys have the version of an extra event, which suppresses committed ones:"
        yield from (f"  {topic} {plain(key)}" for topic, key in lost[:20])
        if len(lost) > 20:
            yield f"  and {len(lost) - 20:,} more"
    if report.older:
        yield f"{report.older:,} processed events predate the oldest event in the outbox and were not compared"
    names = ", ".join(name or "the unnamed one" for name in report.unchecked_outboxes)
    if report.unchecked:
        yield (
            f"{report.unchecked:,} processed events may belong to other outboxes ({names}) and were not compared; "
            "to find extra events, pass their databases with --other-outbox"
        )
    elif names:
        yield f"the events of other outboxes ({names}) were not compared; run the command for each"


def _listed(label: str, events: Found) -> Iterator[str]:
    yield f"{len(events):,} {label}" + (":" if events else "")
    yield from (f"  {event_id}" for event_id in islice(events, 20))
    if len(events) > 20:
        yield f"  and {len(events) - 20:,} more"


def _lost_keys(report: Report) -> list[tuple[str, str]]:
    """Return each topic and key once, although it may have several versions."""
    return sorted({(each.entity.topic, each.entity.key) for each in report.lost_versions})


def _json(report: Report) -> Iterator[str]:
    """Stream the report as a JSON object with one ID per line, because the IDs may not fit in memory."""
    kinds = {
        "missing": report.missing,
        "late": report.late,
        "extra": report.extra,
        "unrestorable": report.unrestorable,
        "reused_ids": report.reused_ids,
    }
    yield "{"
    for name in ("compared", "dead", "waiting", "older"):
        yield f'  "{name}": {getattr(report, name)},'
    for kind, found in kinds.items():
        yield f'  "{kind}_count": {len(found)},'
    for name in ("before_start", "outbox", "unchecked", "unchecked_outboxes", "uncompared_topics"):
        yield f'  "{name}": {json.dumps(getattr(report, name))},'
    keys = [{"topic": topic, "key": key} for topic, key in _lost_keys(report)]
    yield f'  "lost_versions": {json.dumps(keys)},'
    for number, (kind, found) in enumerate(kinds.items(), 1):
        yield f'  "{kind}": ['
        yield from (f'    "{event_id}"{"," * (n < len(found))}' for n, event_id in enumerate(found, 1))
        yield "  ]" + "," * (number < len(kinds))
    yield "}"


def adopt(name: _Name, schema: Schema = None, yes: Yes = False, as_json: Json = False) -> None:
    """End a consumer's refusal: of its database as a copy, or of the outbox that now publishes its topics.

    A database that was refused as a copy takes over once the workers on the other database have stopped, and requests
    the events that it lacks. Otherwise the outbox that publishes to REDIS_URL replaces the one that fed the consumer
    before. A restore or failover does not need this command.

    Example: consumer adopt wallet
    """
    settings = load_settings(schema)
    with connections.connect(settings.database_url.get_secret_value(), "consumer adopt", autocommit=True) as connection:
        schemas.check_revision(connection, "consumer", settings.schema_name)
        checkpoints = Checkpoints(name, settings.schema_name)
        if checkpoints.load(connection, []).refusal:
            confirm_or_abort(f"Let this database take over the streams of consumer {name}?", yes=yes, as_json=as_json)
            checkpoints.clear_refusal(connection)
            message = (
                f"this database takes over for consumer {name} once the workers on the other database have stopped"
            )
        else:
            message = _adopt_outboxes(connection, name, settings, yes=yes, as_json=as_json)
    typer.echo(json.dumps({"consumer": name, "adopted": True}) if as_json else message)


def _adopt_outboxes(connection: Connection, name: str, settings: ConsumerSettings, *, yes: bool, as_json: bool) -> str:
    """Accept the owners in the command's own Redis, so that a stray worker's refusal cannot be ended by accident."""
    with open_transport(settings) as router:
        refused = find_refused(connection, router, name, settings.schema_name)
    if not refused:
        raise SettingsError(
            f"this database is not refused for consumer {name!r} in schema {settings.schema_name!r}, and refuses no "
            "outbox in this Redis; check the name, DATABASE_URL and REDIS_URL"
        )
    topics = ", ".join(topics_of(refused))
    question = (
        f"Let consumer {name} apply the events of the outbox that now publishes {topics}, and refuse the old one?"
    )
    confirm_or_abort(question, yes=yes, as_json=as_json)
    for feed in refused:
        Feeds(name, settings.schema_name).accept(connection, feed)
    return f"consumer {name} accepts the outbox that now publishes {topics}"


def forget(name: _Name, schema: Schema = None, yes: Yes = False, as_json: Json = False) -> None:
    """Deregister a decommissioned consumer so that it no longer blocks ledger cleanup.

    See ledger-keeps in `consumer doctor`. Its dead letters and waiting events remain, as do rows that other consumers
    need. Run `outbox drop-group` first, so that it does not block outbox cleanup either.

    Example: consumer forget reports
    """
    question = f"Deregister consumer {name} and allow cleanup of the ledger rows that only it needs?"
    confirm_or_abort(question, yes=yes, as_json=as_json)
    settings = load_settings(schema)
    url = settings.database_url.get_secret_value()
    with connections.connect(url, "consumer forget", autocommit=True) as connection:
        schemas.check_revision(connection, "consumer", settings.schema_name)
        deleted, inactive_seconds = Ledger(name, settings.schema_name).retention.deregister(
            connection, _INACTIVE_SECONDS
        )
    if not deleted and inactive_seconds is not None:
        raise SettingsError(
            f"consumer {name!r} was active {format_duration(inactive_seconds)} ago; "
            "stop it and wait an hour before deregistering it"
        )
    if not deleted:
        raise SettingsError(f"consumer {name!r} is not registered in schema {settings.schema_name!r}")
    message = f"consumer {name} is deregistered and no longer blocks ledger cleanup"
    typer.echo(json.dumps({"consumer": name, "forgotten": True}) if as_json else message)
