"""Diagnose a consumer's servers and tables. The server checks are in `outbox.doctor`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import cast

from consumer.handlers import Consumer
from consumer.ledger import Connection, Ledger, Operations, RetentionHolder
from consumer.ledger.operator.inspection import pauses, summarize_failures
from consumer.ledger.outboxes import KnownOutbox
from consumer.ledger.processed import has_keys
from consumer.ledger.roles import CONSUMING, DEAD_LETTERS, MAINTENANCE, ROLES
from consumer.ledger.session import current_schema
from consumer.operations.checkpoint_checks import check_checkpoints
from consumer.operations.connection_checks import check_connections
from consumer.operations.feeds import check_feeds
from consumer.operations.order_checks import check_across_types, check_stated_orders
from consumer.operations.publishers import published_outboxes
from consumer.operations.start_checks import check_new_topics, gap_findings
from consumer.operations.views import printed_reason
from consumer.processing.lending.startup import check_django, open_database
from consumer.settings import ConsumerSettings
from consumer.worker.maintenance import MARGIN_SECONDS
from consumer.worker.moved_handlers import check_moved_handlers
from consumer.worker.pausing.limits import has_several_job_types, limit_effect, topics_at_limit
from consumer.worker.schedule_names import check_schedule_names
from consumer.worker.subscription import published_lanes, retention_days_needed
from outbox.diagnostics.connections import open_transport
from outbox.diagnostics.judge.consumer_problems import consumer_problems, operator_pause
from outbox.diagnostics.judge.problems import unknown_topic
from outbox.diagnostics.judge.verdicts import group_missing
from outbox.doctor import Examination, Finding, Limits, check_functions, clocks, connect, error, ok, warning
from outbox.doctor.postgres_checks import (
    check_grants,
    check_partition_privileges,
    check_publications,
    check_purge_privileges,
    database,
    partitions,
    tables,
    transactions,
)
from outbox.doctor.redis_checks import (
    check_acl,
    check_presence,
    check_redis_servers,
    check_scripts,
    query_servers,
    stream_unusable,
)
from outbox.doctor.role_checks import check_roles
from outbox.doctor.search_path import search_path_finding
from outbox.envelope import is_queue
from outbox.errors import DatabaseUnavailable, SettingsError, StreamUnusable, TransportError
from outbox.postgres import poolers
from outbox.postgres.roles import merge_privileges
from outbox.postgres.search_path import CURRENT_SCHEMA, has_schema
from outbox.store import DatabaseFacts, read_only_transaction
from outbox.text.formatting import format_duration, plain
from outbox.transport import Router, StreamInfo, queue_of
from outbox.transport.naming import replay_stream_of
from outbox.transport.reports import ConsumerStatus

#: Warning thresholds for waiting events: count, time since the first failure, and time overdue.
_MANY_WAITING, _LONG_WAITING_SECONDS, _OVERDUE_SECONDS = 1000, 3600.0, 300.0
#: The relay's default; consumers cannot read its configured value.
_PAUSE_SHARE = 0.8


def examine(
    consumer: Consumer,
    settings: ConsumerSettings,
    limits: Limits | None = None,
    *,
    hosted: Sequence[Consumer] = (),
    is_starting: bool = False,
) -> list[Finding]:
    """Run all consumer checks. They are read-only, and an unavailable server is reported as a finding.

    Args:
        hosted: All consumers of the process, whose connections add up. Default: only `consumer`.
        is_starting: Their workers are starting. Those check each ``database``, which a lifespan may have yet to
            configure.
    """
    examination, limits, facts = Examination(), limits or Limits(), None
    has_tables = False
    parked = None
    examination.add(check_across_types(consumer))
    connection = examination.attempt(lambda: connect(settings, "consumer doctor"))
    if connection is not None:
        with closing(connection):
            facts = examination.facts(connection, settings)
            if facts is not None:
                examination.add(database(facts))
                examination.add(_settings(facts, settings))
                examination.add(check_connections(hosted or [consumer], settings, facts))
            if (
                facts is not None
                and facts.transactions
                and examination.add(check_functions(connection, "consumer", facts.in_recovery))
            ):
                examination.add(transactions(connection, limits))
                examination.add(_prepared(connection, settings))
                examination.add(_search_path(connection, settings, None if is_starting else consumer.database))
                if not is_starting:
                    examination.add(_django(connection, consumer))
                examination.add(check_roles(connection, "consumer", ROLES))
                findings = tables(connection, "consumer", settings.schema_name, CONSUMING, MAINTENANCE)
                if has_tables := examination.add(findings):
                    examination.add(_ledger(connection, consumer, settings))
                    examination.add(_keys(connection, settings.schema_name))
                    if not is_starting:  # a starting worker does it anyway
                        examination.add(_schedule_names(connection, consumer, settings.schema_name))
                        examination.add(_moved_handlers(connection, consumer, settings.schema_name))
                    unstated_order = Ledger(consumer.name, settings.schema_name).unstated_order
                    parked = examination.attempt(lambda: unstated_order.types(connection))
    # The check of copies would run a lifespan, and a starting worker does it anyway.
    if has_tables and consumer.copies and not (is_starting or consumer.lifespan_function):
        examination.add(_copies(consumer, settings))
    with open_transport(settings) as router:
        servers = query_servers(examination, router)
        if servers:
            named = _named_outboxes(router, consumer)
            outboxes = [KnownOutbox(topic, "", settings.lanes.get(topic, 1)) for topic in consumer.topics] + named
            streams = [stream for outbox in outboxes for stream in outbox.streams]
            firsts = [] if consumer.has_queues else [outbox.streams[0] for outbox in outboxes]
            side_streams = [replay_stream_of(stream, consumer.name) for stream in firsts]
            examination.add(check_redis_servers(servers, limits, _PAUSE_SHARE))
            examination.add(check_acl(router, [*streams, *side_streams], "consumer"))
            examination.add(check_scripts(router, streams))
            examination.add(check_presence(router, consumer.name))
            examination.add(_streams(router, consumer, streams))
            examination.add(_relay(router, consumer, settings, named))
            if not is_starting:  # an error would keep a strict worker from running its other handlers
                examination.add(check_stated_orders(router, consumer, streams, parked or ()))
            if has_tables:
                examination.add(check_checkpoints(router, consumer.name, [*streams, *side_streams], settings))
                examination.add(check_feeds(router, consumer, settings))
            if has_tables and not is_starting:  # a starting worker asks the relay instead
                examination.add(check_new_topics(router, consumer, streams, settings))
    examination.add(clocks(facts, servers, limits))
    return examination.findings


def _settings(facts: DatabaseFacts, settings: ConsumerSettings) -> Iterator[Finding]:
    limit = facts.idle_limit_seconds
    if 0 < limit < settings.claim_seconds:
        yield warning(
            "idle-limit",
            f"PostgreSQL terminates a session after {format_duration(limit)} idle in a transaction: a handler "
            "that runs no statement for that long is rolled back and retried",
            "Keep slow work out of handlers (record a job instead), or raise idle_in_transaction_session_timeout for "
            "this role.",
        )
    else:
        yield ok("idle-limit", "idle_in_transaction_session_timeout is disabled or at least CONSUMER_CLAIM_SECONDS")


def _prepared(connection: Connection, settings: ConsumerSettings) -> Iterator[Finding]:
    if isinstance(settings.prepare_threshold, int) and poolers.shares_prepared(connection):
        yield error(
            "prepared-statements",
            "CONSUMER_PREPARE_THRESHOLD is set, but the pooler shares prepared statements between clients: "
            "the consumer will not start",
            "Unset it, or enable prepared statements in the pooler "
            "(PgBouncer 1.22 or newer with max_prepared_statements).",
        )
    else:
        yield ok("prepared-statements", "prepared statements are not shared between clients")


def _django(connection: Connection, consumer: Consumer) -> Iterator[Finding]:
    try:
        check_django(consumer, connection)
    except SettingsError as refusal:
        yield error("database-missing", str(refusal), "Correct this, or the consumer will not start.")


def _schedule_names(connection: Connection, consumer: Consumer, schema: str) -> Iterator[Finding]:
    try:
        check_schedule_names(connection, consumer, schema)
    except SettingsError as refusal:
        yield error("schedule-renamed", str(refusal), "Correct this, or the consumer will not start.")


def _moved_handlers(connection: Connection, consumer: Consumer, schema: str) -> Iterator[Finding]:
    try:
        check_moved_handlers(connection, consumer, schema)
    except SettingsError as refusal:
        yield error("handler-moved", str(refusal), "Correct this, or the consumer will not start.")


def _search_path(connection: Connection, settings: ConsumerSettings, target: object) -> Iterator[Finding]:
    """Check our connection, and then that of `target`, the consumer's ``database``, which may set its own path."""
    is_schema_set = has_schema(settings)
    finding = search_path_finding(current_schema(connection), "consumer", is_schema_set=is_schema_set)
    if finding.level == "ok" and not is_schema_set and target is not None:
        with suppress(Exception):  # it may need the lifespan, which only a worker runs
            finding = search_path_finding(_application_schema(target), "consumer", is_schema_set=False)
    yield finding


def _keys(connection: Connection, schema: str) -> Iterator[Finding]:
    """The keys in ``public`` may also be another service's, so they cannot be used or refused automatically."""
    if schema != "public" and has_keys(connection, "public") and not has_keys(connection, schema):
        yield warning(
            "first-time-keys",
            f"first_time uses schema {schema!r}, which has no keys, and counts the keys in 'public' as new",
            'If this application stored those keys, pass schema="public" to first_time, or it will repeat their work. '
            "If they belong to another service or environment, nothing needs to be done.",
        )


def _application_schema(target: object) -> str | None:
    """Return the current schema of a consumer's ``database``. Raises the application's errors."""
    with closing(open_database(target)) as application:
        driver = application.check_out()
        try:
            [(name,)] = driver.call(driver.watched, driver.query, CURRENT_SCHEMA)
        finally:
            driver.release(discard=True)
    return cast("str | None", name)


def _copies(consumer: Consumer, settings: ConsumerSettings) -> Iterator[Finding]:
    """Check the tables of the kept copies, on the connection that would write to them."""
    from consumer.operations.resync import opened  # every worker runs the checks, and most keep no copy

    try:
        with opened(consumer, settings) as resyncer:
            names = ", ".join(resyncer.tables.values())
            refusals = list(resyncer.unusable.values())
    except SettingsError as refusal:
        refusals = [refusal]
    except DatabaseUnavailable as failure:
        yield error("database-unavailable", str(failure), "Check the consumer's database.")
        return
    for each in refusals:
        yield error("copy-unsynced", str(each), "Correct this, or the consumer will not start.")
    if not refusals:
        yield ok("copy-unsynced", f"these tables can be kept as copies: {names}")


def _ledger(connection: Connection, consumer: Consumer, settings: ConsumerSettings) -> Iterator[Finding]:
    ledger = Ledger(consumer.name, settings.schema_name)
    never_expire = settings.dead_letter_retention_days is None
    yield check_purge_privileges(
        connection, ledger.schema, MAINTENANCE if never_expire else merge_privileges(MAINTENANCE, DEAD_LETTERS)
    )
    yield check_partition_privileges(connection, ledger.schema, "processed_messages")
    yield from check_grants(connection, "consumer", ledger.schema, ROLES)
    yield from check_publications(connection, ledger.schema, "processed_messages")
    with read_only_transaction(connection):
        ahead = ledger.partitions.seconds_ahead(connection)
        totals = Operations(ledger.consumer, ledger.schema).totals(connection)
        failures = summarize_failures(connection, ledger.schema, ledger.consumer)
        holder = ledger.retention.holder(connection, MARGIN_SECONDS)
        present = ledger.partitions.table.present(connection)
        pause = (pauses(connection, ledger.schema) or {}).get(ledger.consumer)
        gaps = gap_findings(consumer, ledger.gaps.all(connection))
        copied = [copy.topic for copy in consumer.copies]
        window = settings.dead_letter_window_seconds
        recent = ledger.dead_letters.count_recent(connection, window, settings.dead_letter_limit, copied)
        recent_by_topic = ledger.dead_letters.count_by_topic(connection, window, copied)
    paused_topics = topics_at_limit(recent_by_topic, settings.dead_letter_limit)
    yield from partitions(present, ledger.schema, "processed_messages")
    if ahead < settings.ledger_partition_days * 86_400:
        yield warning(
            "ledger-partitions",
            f"ledger partitions extend {format_duration(max(ahead, 0))} ahead",
            "Start the consumer, which creates them every minute. "
            "If it is running, check its log and partition-rights.",
        )
    else:
        yield ok("ledger-partitions", f"ledger partitions extend {format_duration(ahead)} ahead")
    if holder is None:
        yield ok("ledger-keeps", "ledger cleanup has not started: no consumer has registered its retention")
    else:
        yield _retention_holder(holder, ledger.schema)
    yield from gaps or [ok("consumer-gap", "no events are known to be missing")]
    status = ConsumerStatus(ledger.consumer, [], failures, is_local=True).with_pause(pause)
    yield _failing(ledger, status)
    yield from _failures(ledger, totals, is_paused=bool(pause or paused_topics))
    yield operator_pause(status) if pause else ok("operator-pause", "not paused by an operator")
    yield _paused(ledger, consumer, settings, recent.total(), paused_topics)


def _arguments(consumer: str, schema: str) -> str:
    return consumer if schema == "public" else f"{consumer} --schema {schema}"


def _failing(ledger: Ledger, status: ConsumerStatus) -> Finding:
    """Apply the rule of `outbox status`. Only a warning, because an error would block the deployment of a fix."""
    for problem in consumer_problems(status):
        if problem.code == "consumer-failing":
            do = f"Inspect the errors: consumer waiting {_arguments(ledger.consumer, ledger.schema)}."
            return warning("consumer-failing", plain(problem.what), do)
    return ok("consumer-failing", "handler failures are below the thresholds of `outbox status`")


def _failures(
    ledger: Ledger, totals: Sequence[tuple[str, str, int, float, float | None]], *, is_paused: bool
) -> Iterator[Finding]:
    """Check for waiting events and dead letters."""
    counts = {what: sum(number for kind, _, number, *_ in totals if kind == what) for what in ("waiting", "dead")}
    by_reason = {
        what: ", ".join(
            f"{number:,} {printed_reason(reason, waiting=kind == 'waiting')}"
            for kind, reason, number, *_ in totals
            if kind == what
        )
        for what in counts
    }
    oldest = max((seconds for kind, _, _, seconds, _ in totals if kind == "waiting"), default=0.0)
    due = max((seconds or 0.0 for *_, seconds in totals), default=0.0)
    what = (
        f"{counts['waiting']:,} events are waiting ({by_reason['waiting']})"
        if counts["waiting"]
        else "no events are waiting for a retry"
    )
    if due >= _OVERDUE_SECONDS and not is_paused:
        yield warning(
            "waiting-events",
            f"{what}; a retry is overdue by {format_duration(due)}",
            "Start the consumer, or add processes.",
        )
    elif counts["waiting"] >= _MANY_WAITING or oldest >= _LONG_WAITING_SECONDS:
        yield warning(
            "waiting-events",
            f"{what}; the oldest began waiting {format_duration(oldest)} ago",
            f"Inspect their errors: consumer waiting {_arguments(ledger.consumer, ledger.schema)}.",
        )
    else:
        yield ok("waiting-events", what)
    if counts["dead"]:
        yield warning(
            "dead-letters",
            f"{counts['dead']:,} deliveries are dead-lettered (by reason: {by_reason['dead']})",
            f"Inspect them: consumer dead list {_arguments(ledger.consumer, ledger.schema)}.",
        )
    else:
        yield ok("dead-letters", "no dead letters")


def _paused(
    ledger: Ledger, consumer: Consumer, settings: ConsumerSettings, recent: int, topics: Sequence[str]
) -> Finding:
    limit, seconds = settings.dead_letter_limit, settings.dead_letter_window_seconds
    if limit_effect(recent, limit, is_exempt=has_several_job_types(consumer)) == "pause":
        return warning(
            "paused",
            f"the consumer is paused: {limit:,} dead letters within {seconds:g} s "
            "(CONSUMER_DEAD_LETTER_LIMIT), so no events are processed",
            f"Find their common cause: consumer dead list {_arguments(ledger.consumer, ledger.schema)}. "
            "Fix it, then requeue or discard them. Otherwise the consumer resumes when they are older than the window.",
        )
    if topics:
        return warning(
            "paused",
            f"these copied topics are paused, each after {limit:,} dead letters within {seconds:g} s "
            f"(CONSUMER_DEAD_LETTER_LIMIT): {', '.join(topics)}",
            f"Find the cause: consumer dead list {_arguments(ledger.consumer, ledger.schema)}. "
            "Fix it, then requeue them.",
        )
    return ok("paused", "the dead letter limit has not paused the consumer")


def _retention_holder(holder: RetentionHolder, schema: str) -> Finding:
    what = f"the ledger retains events processed in the last {format_duration(holder.seconds)}"
    if holder.seconds < holder.retention_seconds + 1:
        return ok("ledger-keeps", what)
    what += (
        f", longer than the {format_duration(holder.retention_seconds)} configured for consumer {holder.consumer}: "
        f"the outbox of topic {holder.topic} still has older events and may republish them"
    )
    if holder.unseen_seconds >= MARGIN_SECONDS:
        return warning(
            "ledger-keeps",
            f"{what}, as of the consumer's last activity {format_duration(holder.unseen_seconds)} ago",
            f"Start the consumer. If it is decommissioned, run outbox drop-group {holder.consumer}, "
            f"then consumer forget {_arguments(holder.consumer, schema)}. "
            "If it only unsubscribed from the topic, the requirement expires automatically.",
        )
    return ok("ledger-keeps", f"{what} (a group is lagging or a partition is not full yet; see outbox doctor)")


def _named_outboxes(router: Router, consumer: Consumer) -> list[KnownOutbox]:
    """Return the named outboxes that workers read. The other checks report a Redis failure."""
    try:
        return [outbox for outbox in published_outboxes(router, consumer.topics) if outbox.name and not outbox.retired]
    except TransportError:
        return []


def _streams(router: Router, consumer: Consumer, streams: Sequence[str]) -> Iterator[Finding]:
    present = 0
    for stream in streams:
        try:
            found = router.has_group(consumer.name, stream)
        except StreamUnusable as failure:
            yield stream_unusable(stream, failure)
            continue
        if found:
            present += 1
        elif is_queue(stream) and (owners := router.lists.inspect(stream).groups):
            yield _owned_queue(consumer.name, queue_of(stream), owners[0].name)
        else:
            do = "Start the consumer, which creates the group. The relay republishes any lost events."
            yield group_missing(consumer.name, stream, do)
    if present == len(streams):
        yield ok("groups", "the group exists in every stream")


def _owned_queue(name: str, queue: str, owner: str) -> Finding:
    return error(
        "stream-unusable",
        f"queue {queue} belongs to consumer {owner}, so consumer {name} cannot read it",
        f"Give each consumer its own queue. If {owner} is decommissioned, run `outbox drop-group {owner}`.",
    )


def _relay(
    router: Router, consumer: Consumer, settings: ConsumerSettings, named: Sequence[KnownOutbox]
) -> Iterator[Finding]:
    """Check the lane count and retention that the relay stored in the stream metadata.

    Neither applies to a named outbox: workers adopt its lane count, and keep the ledger for as long as it needs.
    """
    for topic in consumer.topics:
        lanes = settings.lanes.get(topic, 1)
        published = next(published_lanes(router, topic, lanes), None)
        if names := ", ".join(outbox.name for outbox in named if outbox.topic == topic):
            yield ok("outboxes", f"named outboxes publish topic {topic}: {names}")
        if published is None:
            if not (names or router.streams.outboxes.recorded_topics([topic])):
                yield _unpublished(router, consumer, topic)
            continue
        if published.lanes != lanes:
            yield error(
                "lanes",
                f"the relay spreads topic {topic} over {published.lanes} lanes, but OUTBOX_LANES specifies {lanes}",
                "Set OUTBOX_LANES to the same value for the relay and consumers.",
            )
        else:
            yield ok("lanes", f"OUTBOX_LANES agrees with the relay about topic {topic}")
        if published.remember_seconds is not None:
            yield _retention(topic, published, settings.ledger_retention_days)


def _unpublished(router: Router, consumer: Consumer, topic: str) -> Finding:
    """Explain why Redis has no events of a topic. Only `outbox status` can see what was recorded."""
    published = router.streams.scan_topics()
    if published is not None and not published:
        return warning(
            "relay-missing",
            f"no relay has published {topic} or any other topic to this Redis",
            "If events were recorded, their producer needs a relay on its own database, with the same REDIS_URL and "
            "OUTBOX_KEY_PREFIX. Otherwise no action is needed.",
        )
    return unknown_topic(consumer.name, topic, {*(published or ())} - {*consumer.topics}, has_outbox=False)


def _retention(topic: str, published: StreamInfo, days: int) -> Finding:
    """Check that ledger retention covers the period in which an event can be redelivered."""
    stream_retention = (
        "an unknown time" if published.stays_seconds is None else format_duration(published.stays_seconds)
    )
    what = (
        f"the outbox retains events of topic {topic} for {format_duration(published.keep_seconds or 0)} "
        f"(OUTBOX_RETENTION_SECONDS), the stream for {stream_retention} (OUTBOX_STREAM_KEEP_SECONDS), "
        f"and the ledger for {days} days (CONSUMER_LEDGER_RETENTION_DAYS)"
    )
    if days < (needed := retention_days_needed(published)):
        return error(
            "retention",
            f"{what}: a redelivered event could be applied twice, so the consumer will not start",
            f"Raise ledger retention to at least {needed} days, or lower the other two settings.",
        )
    return ok("retention", what)
