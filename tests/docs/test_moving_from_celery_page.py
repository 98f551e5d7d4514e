"""Run the snippets and check the figures in docs/how-to/moving-from-celery.md.

test_moving_from_celery_site.py follows its steps.
"""

from __future__ import annotations

import inspect
import re
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Retry
from consumer.schedules import parse_rule
from consumer.settings import ConsumerSettings
from consumer.testing import Rehearsal
from outbox import Job
from tests.support.snippets import ROOT, shown

PAGE = "docs/how-to/moving-from-celery.md"
TEXT = (ROOT / PAGE).read_text()
#: A Friday.
START = datetime(2027, 1, 1, tzinfo=UTC)


def run(name: str, **names: Any) -> dict[str, Any]:
    exec(compile(shown(PAGE, name), PAGE, "exec"), names)  # noqa: S102  # our own page
    return names


@pytest.mark.long
def test_sqlalchemy_task_runs_only_if_it_is_enqueued_before_the_commit(outbox_engine: Engine, outbox_run: Any) -> None:
    shop, sent = run("task", Session=sessionmaker(outbox_engine)), []
    decorators = run("decorator")
    decorators["jobs"] = shop["jobs"]
    shop["send_receipt"] = decorators["shared_task"](name="send_receipt")(lambda order_id: sent.append(order_id))
    with shop["Session"]() as session:
        shop["pay"](session, SimpleNamespace(id=7))
        shop["send_receipt"].enqueue(session, 8)  # after the commit, so it is lost
    assert outbox_run(shop["jobs"]) == {"applied": 1}
    assert sent == [7]


def test_decorator_refuses_an_option_of_celery() -> None:
    with pytest.raises(TypeError, match="max_retries"):
        run("decorator")["shared_task"](max_retries=3)(lambda: None)


@pytest.mark.parametrize(
    ("expression", "days"),
    [
        ("30 7 * * mon-fri", ["01-01", "01-04", "01-05"]),
        ("0 0 1 * *", ["02-01", "03-01", "04-01"]),
        ("0 9 * * mon#1", ["01-04", "02-01", "03-01"]),
        ("0 9 1-7 * mon", [*(f"01-0{day}" for day in range(1, 8)), "01-11", "01-18"]),
    ],
)
def test_cron_expression_runs_on_the_stated_days(expression: str, days: list[str]) -> None:
    assert expression in TEXT
    rule, tick = parse_rule(expression, None, None), START
    assert [f"{(tick := rule.after(tick)):%m-%d}" for _ in days] == days


def test_schedule_with_a_weekday_check_needs_both_days() -> None:
    mailer, send_offers = Consumer("mailer", queues=["mail"]), Mock()
    run("both-days", jobs=mailer, send_offers=send_offers)
    (schedule,), tick, months = mailer.schedules, START, []
    while (tick := schedule.rule.after(tick)).year == START.year:
        send_offers.reset_mock()
        Rehearsal(mailer).deliver(Job(queue="mail", type=schedule.type, payload={}, run_at=tick))
        months += [tick.month] * send_offers.call_count
    assert months == [8]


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
