"""The startup checks of a process that runs several consumers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from consumer.handlers import Consumer
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from outbox.doctor import Finding


def examine_all(consumers: Sequence[Consumer], settings: ConsumerSettings) -> list[Finding]:
    """Run `examine` for each consumer. A finding that does not apply to all of them names its consumer.

    Findings with the same code and level are merged, because startup checks report each code once.
    """
    reports = {consumer.name: examine(consumer, settings, hosted=consumers) for consumer in consumers}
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
