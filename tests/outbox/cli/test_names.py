"""SQL in arguments and environment variables is not executed, and schema names are quoted."""

from __future__ import annotations

import re
import shlex
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg
import pytest

from outbox import Event, record
from outbox.cli.commands import run_app
from outbox.postgres import schema
from tests.support.commands import APPS, EXAMPLE, commands

SQL_VALUE = "x'); SELECT pg_sleep(3600)--\"; DROP TABLE accounts; --"
ODD = "Odd. $-Näme"  # every kind of character allowed in a schema name
#: Commands that keep running with any arguments.
_STARTS = {"outbox dev"}
Run = Callable[..., tuple[int, str]]


@pytest.fixture
def run(
    database_url: str,
    redis_url: str,
    prefix: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[Run]:
    """Run a command in process and return its exit code and output."""
    (tmp_path / "myapp").mkdir()
    (tmp_path / "myapp" / "handlers.py").write_text(
        "from consumer import Consumer\nwallet = Consumer('wallet', topics=['payments'])\n"
        "@wallet.on('paid')\ndef paid(event, session): ...\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    for name, value in {"DATABASE_URL": database_url, "REDIS_URL": redis_url, "OUTBOX_KEY_PREFIX": prefix}.items():
        monkeypatch.setenv(name, value)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}

    def run(*words: str) -> tuple[int, str]:
        monkeypatch.setattr("sys.argv", list(words))
        code = 0
        try:
            run_app(APPS[words[0]])
        except SystemExit as ended:
            code = int(ended.code or 0)
        message = capsys.readouterr()
        return code, message.out + message.err

    yield run
    for number, handler in handlers.items():
        signal.signal(number, handler)


def lines() -> Iterator[list[str]]:
    """Yield each command's first example with SQL in place of each value."""
    for name, command in commands():
        found = next(
            found for part in command.help.split("\n\n") if (found := EXAMPLE.fullmatch(" ".join(part.split())))
        )
        words, own = shlex.split(re.split(r" [|>] ", found[1])[0]), len(name.split())
        if name in _STARTS:
            continue
        if any("--yes" in param.opts for param in command.params):
            words.append("--yes")
        for number in range(own, len(words)):
            if not words[number].startswith("--"):
                yield [*words[:number], SQL_VALUE, *words[number + 1 :]]
        for param in command.params:
            if param.param_type_name == "option" and not param.is_flag:
                yield [*words, param.opts[0], SQL_VALUE]


@pytest.mark.extended
def test_sql_in_arguments_is_not_executed(run: Run, database_url: str) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE public.accounts ()")
        tried = 0
        for words in lines():
            code, output = run(*words)
            assert code in (0, 1, 2, 3), words
            assert "Traceback" not in output, (words, output)
            assert "syntax" not in output, (words, output)
            tried += 1
        assert tried > 100
        connection.execute("SELECT FROM public.accounts")


@pytest.mark.long
def test_sql_in_environment_variables_is_rejected(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    outbox, consumer = ["outbox status", "outbox top --json", "outbox acl"], ["consumer doctor myapp.handlers:wallet"]
    for variable, lines in (
        ("OUTBOX_SCHEMA", outbox[:2]),
        ("CONSUMER_SCHEMA", [*outbox[:2], *consumer]),
        ("OUTBOX_KEY_PREFIX", [*outbox, *consumer]),
        ("OUTBOX_LANES", [*outbox[:2], *consumer]),
    ):
        with monkeypatch.context() as environment:
            environment.setenv(variable, SQL_VALUE)
            for line in lines:
                code, output = run(*line.split())
                assert (code, output.count("\n")) == (1, 1), (variable, line, output)


@pytest.mark.long
def test_commands_quote_schema_names(run: Run, database_url: str) -> None:
    for branch in ("outbox", "consumer"):
        schema.upgrade(database_url, branch, schema=ODD)  # type: ignore[arg-type]  # both are branches
    with psycopg.connect(database_url) as connection:  # reconciliation fails without a topic to compare
        record(connection, Event(topic="payments", type="paid", payload={}))
    for line in (
        "outbox status",
        "outbox queues",
        "outbox top --json",
        "outbox doctor --all",
        "outbox roles",
        "outbox replay --yes",
        "consumer status wallet",
        "consumer waiting wallet",
        "consumer dead list wallet",
        "consumer roles",
        "consumer reconcile myapp.handlers:wallet",
    ):
        code, output = run(*line.split(), "--schema", ODD)
        assert code == 0 or "doctor" in line, (line, output)  # the tests' servers are not safe
        assert "doctor" not in line or "are at revision" in output
    code, output = run("outbox", "trace", "0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11", "--schema", ODD)
    assert code == 3, output
