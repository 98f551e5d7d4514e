"""SQL for the runs of schedules, which wait in ``message_failures`` from their tick until they have finished.

A schedule has several such rows if dead runs were requeued. Two rules keep them from overlapping:

* Only the first of a schedule's rows is leased. That is a row with a lease, even an expired one, because its handler
  may still be running. Otherwise it is the oldest, even if it is waiting for a retry.
* A worker confirms a lease after committing it, and gives way if another run is in progress. Two workers can see
  different first rows if one is requeued between their statements, but the later confirmation sees both leases.

A statement that sets a run's ``next_attempt_at`` must also set ``due_set_at``, so that the wait can be corrected after
the clock is set back.
"""

# ruff: noqa: S608 - only constant SQL fragments are interpolated; values are parameters

from __future__ import annotations

from typing import Final

from consumer.ledger.statements import IS_RUNNING

#: Whether a row of message_failures is a schedule's run, and not an enqueued job of the same type: its ID ends with the
#: digest that `consumer.ledger.schedules.tick_id` computes. This is the predicate of message_failures_runs.
IS_RUN: Final = """stream_id = event_id::text AND cardinality(fields) = 8 AND substr(uuid_send(event_id), 10)
    = substr(sha256(consumer::bytea || ' '::bytea || fields[6] || ' '::bytea || fields[8]), 4, 7)"""
#: The order in which the runs of one schedule take turns. An ID begins with the time of its tick.
RUN_ORDER: Final = "lease IS NULL, event_id"
#: The consumer's runs, and whether each is the first of its schedule. Scans message_failures_runs.
RUNS: Final = f"""
    SELECT id, row_number() OVER (PARTITION BY type ORDER BY {RUN_ORDER}) = 1 AS is_first
    FROM {{message_failures}} WHERE consumer COLLATE "C" = %(consumer)s AND {IS_RUN}
"""
#: Returns those of the leased runs ``ids`` that may start, and records their first start.
CONFIRM_RUNS: Final = f"""
    UPDATE {{message_failures}} SET started_at = coalesce(started_at, now()) WHERE id = ANY (ARRAY(
        SELECT id FROM {{message_failures}} leased
        WHERE id = ANY (%(ids)s::bigint[]) AND NOT EXISTS (
            SELECT FROM {{message_failures}} f
            WHERE consumer COLLATE "C" = %(consumer)s AND {IS_RUN}
                AND type = leased.type AND id <> leased.id AND {IS_RUNNING})
        FOR UPDATE SKIP LOCKED))
    RETURNING id
"""
