"""What a process checks and logs about its consumers at startup."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from consumer.handlers import Consumer
from consumer.handlers.table import CATCH_ALL
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from outbox.doctor import Finding, Limits
from outbox.loggers import Logger
from outbox.transport import queue_of

_log = Logger("consumer")


def log_handlers(consumers: Sequence[Consumer]) -> None:
    """Log what each consumer will run, so that a module that was never imported shows at once."""
    for consumer in consumers:
        kind = "queue" if consumer.has_queues else "topic"
        sources = ", ".join(f"{kind} {queue_of(topic)}" for topic in consumer.topics)
        types = sorted(consumer.handler_table.handlers.keys() - {CATCH_ALL})
        if consumer.has_catch_all:
            types.append("every other type" if consumer.types != [CATCH_ALL] else "every type")
        if types and consumer.handler_table.ignores_others:
            types.append("but ignores every other type")
        if types:
            message = "consumer %s reads %s, and handles %s"
            _log.info(message, consumer.name, sources, ", ".join(types), extra={"action": "consumer_handlers"})
        else:
            message = (
                "consumer %s has no handlers or tasks, so the work in %s will be parked unless it is ignored. "
                "Import the modules that define them from the module that the worker loads"
            )
            _log.warning(message, consumer.name, sources, extra={"action": "consumer_without_handlers"})
        for schedule in consumer.schedules:
            message = "consumer %s schedules %s: %s"
            _log.info(message, consumer.name, schedule.type, schedule.rule, extra={"action": "consumer_schedule"})


def examine_all(
    consumers: Sequence[Consumer], settings: ConsumerSettings, limits: Limits | None = None, *, is_starting: bool = True
) -> list[Finding]:
    """Run `examine` for each consumer. A finding that does not apply to all of them names its consumer.

    Findings with the same code and level are merged, because startup checks report each code once.
    """
    reports = {
        consumer.name: examine(consumer, settings, limits, hosted=consumers, is_starting=is_starting)
        for consumer in consumers
    }
    if len(reports) == 1:
        return reports[consumers[0].name]
    groups: dict[tuple[str, str], list[Finding]] = {}
    for name, findings in reports.items():
        for finding in findings:
            is_shared = all(finding in others for others in reports.values())
            named = finding if is_shared else replace(finding, what=f"consumer {name}: {finding.what}")
            groups.setdefault((finding.code, finding.level), []).append(named)
    return [
        replace(
            group[0],
            what="; ".join(dict.fromkeys(finding.what for finding in group)),
            do=" ".join(dict.fromkeys(finding.do for finding in group)),
        )
        for group in groups.values()
    ]
