"""The ``consumer dead`` commands show and select dead letters by their context."""

from __future__ import annotations

import json
import uuid

import pytest

from outbox.cli.commands import WrongCommandLine
from tests.support.dead_letter_commands import NAME, DeadLetterCommands

pytestmark = pytest.mark.long


def add(cli: DeadLetterCommands, listed: str, **headers: str) -> int:
    fields = {"data": "secret", **headers, "outboxcontext": listed}
    return cli.add_dead_letter(uuid.uuid4(), fields=[part.encode() for pair in fields.items() for part in pair])


def test_context_is_shown_without_the_payload(cli: DeadLetterCommands) -> None:
    number = add(cli, "data,note,tenant", tenant="acme", note="a  b\u202e", other="unlisted")
    cli.add_dead_letter(uuid.uuid4())
    with_context, without = cli.output("dead", "list", NAME).splitlines()
    assert with_context.endswith(r"  context 'note=a  b\u202e' tenant=acme")
    assert "context" not in without
    shown = cli.output("dead", "show", NAME, str(number))
    assert ("tenant=acme" in shown, "secret" in shown) == (True, False)
    contexts = [letter["context"] for letter in cli.json("dead", "list", NAME)]
    assert contexts == [{"note": "a  b\u202e", "tenant": "acme"}, {}]


def test_filter_matches_whole_values_of_listed_headers(cli: DeadLetterCommands) -> None:
    odd = "x=' OR %s {y}, \\x00 é"
    first = add(cli, "request,tenant", tenant="acme", request="1")
    second = add(cli, "request,tenant", tenant="acme", request=odd)
    empty = add(cli, "tenant", tenant="")
    add(cli, "subtenant,tenants", tenant="acme")
    add(cli, "note,tenant", note="tenant", acme="x", tenant="acme2")
    for values, wanted in {
        ("tenant=acme",): [first, second],
        ("tenant=acme", "request=1"): [first],
        ("tenant=acme", "tenant=acme2"): [],
        (f"request={odd}",): [second],
        ("tenant=",): [empty],
        ("tenant=acm",): [],
    }.items():
        assert cli.numbers(*(f"--context={value}" for value in values)) == wanted, values


def test_malformed_fields_do_not_fail_a_search(cli: DeadLetterCommands) -> None:
    context = [b"outboxcontext", b"tenant", b"tenant", b"acme"]
    readable = [cli.add_dead_letter(fields=context + rest) for rest in ([b"\xff", b"\0\xff"], [b"odd"], [None, None])]
    for fields in ([], context[:1], context[:3], [b"shifted", *context], [*context[:3], b"\xff"], [*context[:3], None]):
        cli.add_dead_letter(fields=fields)
    readable.append(cli.add_dead_letter(fields=[context[:2], context[2:]]))
    assert cli.numbers("--context", "tenant=acme") == readable
    assert [letter["number"] for letter in cli.json("dead", "list", NAME) if letter["context"]] == readable


@pytest.mark.parametrize("text", ["acme", "", "=acme", "data=secret", "a,b=c", "tenant=\udcff", "outboxcontext=a"])
def test_invalid_filter_is_a_usage_error(cli: DeadLetterCommands, text: str) -> None:
    result = cli.run("dead", "discard", NAME, "--context", text, "--yes")
    assert isinstance(result.exception, WrongCommandLine)
    assert "tenant=acme" in str(result.exception)


def test_actions_apply_only_to_the_context(cli: DeadLetterCommands) -> None:
    numbers = {tenant: add(cli, "tenant", tenant=tenant) for tenant in ("a", "b", "c")}
    assert json.loads(cli.output("dead", "export", NAME, "--context", "tenant=a"))["number"] == numbers["a"]
    cli.output("dead", "requeue", NAME, "--context", "tenant=a", "--yes")
    cli.output("dead", "discard", NAME, "--context", "tenant=b", "--yes")
    assert (cli.numbers(), len(cli.waiting())) == ([numbers["c"]], 1)
