"""Run the snippets and check the figures in docs/how-to/moving-from-celery.md."""

from __future__ import annotations

import inspect
import re
import uuid
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import sessionmaker

from consumer import Consumer, Retry
from consumer.handlers.schedules import parse_rule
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


@pytest.fixture
def shop(outbox_engine: Engine) -> dict[str, Any]:
    return run("task", Session=sessionmaker(outbox_engine), mail_receipt=Mock(return_value=None))


@pytest.mark.long
def test_moved_task_runs_after_the_commit(shop: dict[str, Any], outbox_run: Any) -> None:
    with shop["Session"]() as session:
        shop["pay"](session, SimpleNamespace(id=7))
        shop["send_receipt"].enqueue(session, 8)  # after the commit, so it is lost
    assert outbox_run(shop["mailer"]) == {"applied": 1}
    shop["mail_receipt"].assert_called_once_with(7)


@pytest.mark.parametrize(("error", "calls"), [(ConnectionError, 4), (ValueError, 1)])
def test_moved_task_runs_as_often_as_in_celery(shop: dict[str, Any], error: type[Exception], calls: int) -> None:
    shop["mail_receipt"].side_effect = error
    job = shop["send_receipt"].job(7)
    result = Rehearsal(shop["mailer"]).deliver(job, strict=False)
    assert (result.outcome(job), shop["mail_receipt"].call_count) == ("dead", calls)


@pytest.mark.long
def test_message_that_is_forwarded_twice_runs_once(shop: dict[str, Any], outbox_run: Any) -> None:
    celery = SimpleNamespace(task=lambda **options: lambda function: function)
    forward = run("forward", **shop, app=celery)["forward_receipt"]
    task = SimpleNamespace(request=SimpleNamespace(id=str(uuid.uuid4())))
    for _ in range(2):
        forward(task, 7)
        outbox_run(shop["mailer"])
    shop["mail_receipt"].assert_called_once_with(7)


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
    run("both-days", mailer=mailer, send_offers=send_offers)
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
