"""Run the snippets and check the figures in docs/how-to/moving-from-celery.md.

test_moving_from_celery_site.py follows its steps.
"""

from __future__ import annotations

import inspect
import re
from datetime import UTC, datetime
from typing import Any

import pytest

from consumer import Consumer, Retry
from consumer.schedules import parse_rule
from consumer.settings import ConsumerSettings
from tests.support.snippets import ROOT, shown

PAGE = "docs/how-to/moving-from-celery.md"
TEXT = (ROOT / PAGE).read_text()
#: A Friday.
START = datetime(2027, 1, 1, tzinfo=UTC)


def run(name: str, **names: Any) -> dict[str, Any]:
    exec(compile(shown(PAGE, name), PAGE, "exec"), names)  # noqa: S102  # our own page
    return names


def test_decorator_refuses_an_option_of_celery() -> None:
    with pytest.raises(TypeError, match="max_retries"):
        run("decorator")["shared_task"](max_retries=3)(lambda: None)


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("30 7 * * mon-fri", ["01-01", "01-04", "01-05"]),
        ("0 9 * * mon#1", ["01-04", "02-01", "03-01"]),
        ("0 9 1-7 * mon", [*(f"01-0{day}" for day in range(1, 8)), "01-11", "01-18"]),
    ],
)
def test_cron_expression_runs_on_the_stated_days(expression: str, days: list[str]) -> None:
    assert expression in TEXT
    rule, tick = parse_rule(expression, None, None), START
    assert [f"{(tick := rule.after(tick)):%m-%d}" for _ in days] == days


def test_stated_defaults_are_current() -> None:
    retry, settings = Retry(), ConsumerSettings.model_fields
    assert f"**{retry.attempts - 1} retries** ({retry.attempts} attempts)" in TEXT
    assert f"from {retry.first_seconds:g} second to {retry.longest_seconds / 60:g} minutes" in TEXT
    assert f"**{settings['drain_seconds'].default:g} seconds**" in TEXT
    assert settings["concurrency"].default == settings["processes"].default == 1


def test_options_in_the_tables_exist() -> None:
    mailer = Consumer("mailer", queues=["mail"])
    task = mailer.task(type="f")(lambda: None)
    ours = "\n".join(row.split(" | ", 1)[1] for row in TEXT.partition("## Options")[2].splitlines() if " | " in row)
    for name, function in {"f.using": task.using, "task": mailer.task, "Retry": Retry}.items():
        used = set(re.findall(r"(?:^|, )(\w+)=", ", ".join(re.findall(rf"`{name}\(([^`]*)\)`", ours))))
        assert used, name
        assert used <= inspect.signature(function).parameters.keys(), name
