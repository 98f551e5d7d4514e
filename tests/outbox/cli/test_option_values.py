"""Durations, times and lists of roles on the command line."""

from datetime import UTC, datetime, timedelta

import pytest
import typer
from typer.testing import CliRunner

import consumer.cli
import outbox.cli
from outbox.cli.option_values import split_roles
from outbox.settings.values import point_in_time

PROGRAMS = {"outbox": outbox.cli.app, "consumer": consumer.cli.app}
NOW = datetime(2026, 1, 31, 12, tzinfo=UTC)


@pytest.fixture(scope="module")
def commands():
    return {name: typer.main.get_command(app).commands for name, app in PROGRAMS.items()}


def parse(commands, line):
    program, name, *arguments = line.split()
    return commands[program][name].make_context(name, arguments).params


@pytest.mark.parametrize(
    ("line", "name", "expected"),
    [
        ("outbox status --max-age 5m", "max_age", 300),
        ("outbox status --max-age 90", "max_age", 90),
        ("outbox status", "max_age", 60),
        ("outbox top --interval 500ms", "interval", 0.5),
        ("outbox trace 1 --seconds 2m", "seconds", 120),
        ("outbox doctor --transaction-seconds 1h30m", "transaction_seconds", 5400),
        ("consumer doctor a:b --transaction-seconds 0", "transaction_seconds", 0),
        ("consumer reconcile a:b --days 12h", "days", 0.5),
        ("consumer reconcile a:b --days 2", "days", 2),
    ],
)
def test_duration_option(commands, line, name, expected):
    assert parse(commands, line)[name] == expected


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("outbox status --max-age soon", "a duration such as"),
        ("outbox status --max-age 500ms", "at least 1 "),
        ("outbox status --max-age nan", "at least 1 "),
        ("outbox top --interval 2h", "at most 3600 "),
        ("outbox migrate --keep ,", "must be a role"),
    ],
)
def test_invalid_value_is_a_usage_error(commands, line, message):
    with pytest.raises(typer.BadParameter, match=message):
        parse(commands, line)


@pytest.mark.parametrize(
    ("values", "roles"),
    [(None, []), (["a,b", "c"], ["a", "b", "c"]), ([" a , b,"], ["a", "b"]), (['"a,b", My Role'], ["a,b", "My Role"])],
)
def test_roles_are_split_at_commas(values, roles):
    assert split_roles(values) == roles


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS)
def test_list_of_roles_gives_the_script_of_repeated_options(program):
    def script(options):
        result = CliRunner().invoke(PROGRAMS[program], ["roles", *options.split()])
        assert result.exit_code == 0, result.output
        return result.stdout

    assert script("--keep a,b --revoke c,d") == script("--keep a --keep b --revoke c --revoke d")


@pytest.mark.parametrize(
    ("text", "hours"),
    [("2h", 2), ("1h30m", 1.5), (" 2 days ", 48), ("2026-01-31T12:00:00+03:00", 3), ("20260131T1100Z", 1)],
)
def test_point_in_time(text, hours):
    assert NOW - point_in_time(text, NOW) == timedelta(hours=hours)


@pytest.mark.parametrize("text", ["", "2", "1e3", "-2h", "2 months", "yesterday", "999999999d"])
def test_invalid_point_in_time(text):
    with pytest.raises(ValueError, match="must be a time"):
        point_in_time(text, NOW)
