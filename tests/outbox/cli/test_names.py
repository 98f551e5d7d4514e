"""O-94: names that carry SQL, as every value of every command, and in the environment; and schemas whose names want quotes."""

from __future__ import annotations

import re
import shlex
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg
import pytest

from outbox.cli.commands import run_app
from outbox.postgres import schema
from tests.support.commands import APPS, EXAMPLE, commands

CARRIER = "x'); SELECT pg_sleep(5)--\"; DROP TABLE accounts; --"
ODD = "Odd. $-Näme"  # all that a schema's name may have
#: What runs for long, whatever it is given.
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
    """Runs a command in this process; gives its exit code and what it said."""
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
        told = capsys.readouterr()
        return code, told.out + told.err

    yield run
    for number, handler in handlers.items():
        signal.signal(number, handler)


def lines() -> Iterator[list[str]]:
    """Every command's first example, with the carrier as each of its values in turn."""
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
                yield [*words[:number], CARRIER, *words[number + 1 :]]
        for param in command.params:
            if param.param_type_name == "option" and not param.is_flag:
                yield [*words, param.opts[0], CARRIER]


def test_o_94_no_command_runs_what_a_name_carries(run: Run, database_url: str) -> None:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute("CREATE TABLE public.accounts ()")
        tried = 0
        for words in lines():
            begun = time.monotonic()
            code, said = run(*words)
            assert code in (0, 1, 2, 3), words
            assert "Traceback" not in said, (words, said)
            assert "syntax" not in said, (words, said)
            assert time.monotonic() - begun < 5, words
            tried += 1
        assert tried > 100
        connection.execute("SELECT FROM public.accounts")


def test_o_94_nor_what_the_environment_carries(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    outbox, consumer = ["outbox status", "outbox top --json", "outbox acl"], ["consumer doctor myapp.handlers:wallet"]
    for variable, lines in (
        ("OUTBOX_SCHEMA", outbox[:2]),
        ("CONSUMER_SCHEMA", [*outbox[:2], *consumer]),
        ("OUTBOX_KEY_PREFIX", [*outbox, *consumer]),
        ("OUTBOX_LANES", [*outbox[:2], *consumer]),
    ):
        with monkeypatch.context() as environment:
            environment.setenv(variable, CARRIER)
            for line in lines:
                code, said = run(*line.split())
                assert (code, said.count("\n")) == (1, 1), (variable, line, said)


def test_a_schema_whose_name_wants_quotes_works_everywhere(run: Run, database_url: str) -> None:
    for branch in ("outbox", "consumer"):
        schema.upgrade(database_url, branch, schema=ODD)  # type: ignore[arg-type]  # both are branches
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
        code, said = run(*line.split(), "--schema", ODD)
        assert code == 0 or "doctor" in line, (line, said)  # the tests' servers are not safe
        assert "doctor" not in line or "are at revision" in said
    code, said = run("outbox", "trace", "0197c9a4-5b1e-7d1c-9f0a-3c1f2f0e8a11", "--schema", ODD)
    assert code == 3, said
