"""`consumer dead list`, `show` and `export`."""

from __future__ import annotations

import base64
import json
import uuid
from pathlib import Path

import pytest

from outbox.errors import OutboxError
from tests.support.dead_letter_commands import NAME, DeadLetterCommands


@pytest.mark.long
def test_list_filters_dead_letters(cli: DeadLetterCommands) -> None:
    event = uuid.uuid4()
    first = cli.add_dead_letter(event, version=7)
    second = cli.add_dead_letter(
        None, reason="undecodable", topic=None, type=None, key=None, version=None, stream="refunds:0", error_class=None
    )
    third = cli.add_dead_letter(
        uuid.uuid4(), type="moved", topic="refunds", key="B", created_at="2026-01-31T12:00:00+03:00"
    )
    cli.add_dead_letter(uuid.uuid4(), consumer="other")
    assert cli.numbers() == [first, second, third]
    for options, wanted in {
        ("--reason", "undecodable"): [second],
        ("--type", "moved"): [third],
        ("--topic", "refunds"): [second, third],
        ("--topic", "payments"): [first],
        ("--key", "B"): [third],
        ("--id", str(event)): [first],
        ("--id", str(event), "--id", str(third)): [first, third],
        ("--id", str(event), "--key", "B"): [],
        ("--since", "2h"): [first, second],
        ("--until", "2h"): [third],
        ("--since", "2026-01-31T12:00:00+03:00", "--until", "2026-01-31T09:00:00.000001+00:00"): [third],
        ("--until", "2026-01-31T12:00:00+03:00"): [],
        ("--limit", "2"): [first, second],
        ("--key", "x'); DROP TABLE public.dead_letters--"): [],
    }.items():
        assert cli.numbers(*options) == wanted, options
    (one, *_), lines = cli.json("dead", "list", NAME), cli.output("dead", "list", NAME).splitlines()
    assert one | {"first_failed_at": "", "last_failed_at": "", "stream_id": ""} == {
        "outbox": None,
        "number": first,
        "event_id": str(event),
        "topic": "payments",
        "type": "credited",
        "key": "A",
        "version": 7,
        "reason": "failed",
        "error_class": "ValueError",
        "error": "ValueError: no",
        "attempts": 8,
        "first_failed_at": "",
        "last_failed_at": "",
        "stream": "payments:1",
        "stream_id": "",
        "cut": False,
        "causes": [],
        "context": {},
    }
    assert f"{first}  failed  payments credited  key A  version 7  {event}  8 attempts  ValueError: " in lines[0]
    assert lines[2].split("  ")[-1].endswith("to 2026-01-31T09:00:00Z")
    assert '"n"' not in cli.output("dead", "list", NAME)
    assert len(cli.output("dead", "list", NAME, "--limit", "2").splitlines()) == 2
    assert "--limit" in cli.run("dead", "list", NAME, "--limit", "2").stderr
    assert cli.run("dead", "list", NAME, "--limit", "3").stderr == ""


@pytest.mark.long
def test_list_applies_its_limit_and_explains_empty_results(cli: DeadLetterCommands) -> None:
    assert cli.json("dead", "list", "walet") == []
    assert "walet is not registered" in cli.run("dead", "list", "walet").stderr
    cli.db.execute(
        "INSERT INTO public.consumer_retention (consumer, topic, retention_seconds) VALUES ('wallet', 't', 1)"
    )
    assert "wallet" in cli.run("dead", "list", "walet").stderr
    for command, what in ((("dead", "list"), "dead letters"), (("waiting",), "waiting events")):
        nothing = cli.run(*command, NAME)
        assert (nothing.stdout, nothing.stderr) == ("", f"consumer wallet has no {what}\n")
        assert cli.run(*command, NAME, "--json").output == "[]\n"
    for command in (("list",), ("requeue", "--yes"), ("discard", "--yes"), ("export",)):
        output = cli.run("dead", command[0], NAME, "--reason", "atempts", *command[1:]).stderr
        assert "filter" in output, "a misspelled reason must not look like an empty table"
    assert "filter" in cli.run("waiting", NAME, "--id", "7").stderr
    cli.db.execute(
        "INSERT INTO public.dead_letters (consumer, stream, stream_id, reason, error, fields) "
        "SELECT 'wallet', 't', i || '-0', 'undecodable', '', '{}' FROM generate_series(1, 2500) i"
    )
    assert len(cli.output("dead", "list", NAME).splitlines()) == 100
    assert len(cli.numbers()) == 2500
    assert cli.output("status").splitlines()[-1] == "wallet: 0 waiting, 2,500 dead"
    assert len(cli.output("dead", "list", NAME, "--limit", "2400").splitlines()) == 2400


@pytest.mark.long
def test_invalid_arguments_are_rejected(cli: DeadLetterCommands) -> None:
    for arguments, expected in [
        (("list", NAME, "--since", "2026-01-31T12:00:00"), "time zone"),
        (("list", NAME, "--since", "yesterday"), "--since"),
        (("list", NAME, "--until", "999999999d"), "--until"),
        (("list", NAME, "--id", "12x"), "--id: '12x'"),
        (("list", NAME, "--id", "9223372036854775808"), "2^63"),
        (("list", NAME, "--key", "\udcff"), "key: must be Unicode text"),
        (("list", 'x"; DROP TABLE accounts; --'), "consumer name: must match"),
        (("list", "shop:wallet"), "MODULE:NAME"),
        (("list", "x'); SELECT pg_sleep(5)--"), "consumer name: must match"),
        (("list", NAME, "--schema", "nowhere"), "nowhere"),
        (("show", NAME, "1"), "has no such dead letter"),
        (("requeue", NAME, "--id", "1"), "has no such dead letter"),
        (("discard", NAME, "--id", "1", "--yes", "--json"), "has no such dead letter"),
        (("requeue", NAME, "--yes"), "or --all"),
        (("discard", NAME, "--yes"), "or --all"),
        (("discard", NAME, "--all", "--json"), "--yes"),
    ]:
        result = cli.run("dead", *arguments)
        assert result.exit_code == 1, arguments
        assert isinstance(result.exception, OutboxError), arguments
        assert expected in str(result.exception), arguments


@pytest.mark.long
def test_show_prints_payloads_only_on_request(cli: DeadLetterCommands) -> None:
    fields = [b"id", b"x", b"data", b'{"card": "xyzw"}', b"raw", b"\xff\x00", b"\xfe", b"1", b"lines", b"a\nb"]
    number = cli.add_dead_letter(uuid.uuid4(), fields=fields, error="ValueError: of\nlines")
    output = cli.output("dead", "show", NAME, str(number))
    assert "  field     data, 16 bytes\n" in output
    assert "  error     ValueError: of\\nlines\n" in output
    assert "xyzw" not in output
    assert "xyzw" not in cli.output("dead", "show", NAME, str(number), "--json")
    output = cli.output("dead", "show", NAME, str(number), "--payload")
    assert '  field     data, 16 bytes: {"card": "xyzw"}\n' in output
    assert "  field     raw, 2 bytes, hex: ff00\n" in output
    assert "  field     \\xfe, 1 bytes: 1\n" in output
    assert "  field     lines, 3 bytes: a\\nb\n" in output
    (shown,) = cli.json("dead", "show", NAME, str(number), "--payload")
    assert [base64.b64decode(field["base64"]) for field in shown["fields"]] == fields[1::2]
    assert shown["fields"][1]["text"] == '{"card": "xyzw"}'
    assert "text" not in shown["fields"][2]
    assert base64.b64decode(shown["fields"][3]["name_base64"]) == b"\xfe"


def test_utf8_payloads_stay_readable_with_only_unsafe_characters_escaped(cli: DeadLetterCommands) -> None:
    safe = "Teapot 12\u00a0EUR 1\u202f000 茶\u3000壺 👩\u200d💻"
    number = cli.add_dead_letter(fields=[b"data", f"{safe}\x1b[2J\x9b\u202e\u2028\u2029\r\x00".encode()])
    output = cli.output("dead", "show", NAME, str(number), "--payload")
    assert output.splitlines()[-1].endswith(rf": {safe}\x1b[2J\x9b\u202e\u2028\u2029\r\x00")


@pytest.mark.long
def test_untrusted_text_is_escaped(cli: DeadLetterCommands) -> None:
    untrusted = "\x1b]0;owned\x07\x1b[2J\u202e\u2028\x9b31m"
    number = cli.add_dead_letter(
        uuid.uuid4(),
        topic=untrusted,
        type=untrusted,
        key=untrusted,
        error=untrusted,
        error_class=untrusted,
        reason=untrusted,
        stream=untrusted,
        stream_id=untrusted,
        fields=[untrusted.encode(), untrusted.encode()],
    )
    cli.add_waiting(type=untrusted, key=untrusted, topic=untrusted, error=untrusted, error_class=untrusted)
    for command in (
        ("dead", "list", NAME), ("dead", "show", NAME, str(number), "--payload"), ("waiting", NAME), ("status", NAME),
        ("dead", "requeue", NAME, "--all", "--dry-run"), ("dead", "export", NAME),
    ):  # fmt: skip
        for options in ((), ("--json",)) if command[1] != "export" else ((),):
            if "--payload" in command and options:
                continue
            output = cli.run(*command, *options).output
            assert output
            assert [c for c in output if not c.isprintable() and c != "\n"] == [], (command, options)
    assert "\\x1b]0;owned\\x07" in cli.output("dead", "list", NAME)


@pytest.mark.long
def test_export_writes_all_fields_to_a_private_file(cli: DeadLetterCommands, tmp_path: Path) -> None:
    fields = [b"data", b"\xff\x00", b"subject", "ключ 😀".encode()]
    cli.add_dead_letter(uuid.uuid4(), fields=fields)
    cli.add_dead_letter(None, fields=[], reason="undecodable", cut=True)
    path = tmp_path / "letters.jsonl"
    assert cli.run("dead", "export", NAME, "--output", str(path)).stderr == "2 dead letters exported\n"
    assert path.stat().st_mode & 0o777 == 0o600
    first, second = map(json.loads, path.read_text().splitlines())
    assert [base64.b64decode(field["base64"]) for field in first["fields"]] == fields[1::2]
    assert [field["name"] for field in first["fields"]] == ["data", "subject"]
    assert [field.get("text") for field in first["fields"]] == [None, "ключ 😀"]
    assert (first["reason"], first["error_class"], first["cut"]) == ("failed", "ValueError", False)
    assert (second["fields"], second["cut"]) == ([], True)
    assert cli.output("dead", "export", NAME) == path.read_text()
    assert json.loads(cli.output("dead", "export", NAME, "--reason", "undecodable"))["number"] == second["number"]
    refused = cli.run("dead", "export", NAME, "--output", str(path))
    assert "File exists" in str(refused.exception)
    assert len(path.read_text().splitlines()) == 2
    cli.add_dead_letter(None, fields=[b"data", None])  # only a manual edit can store NULL
    failed = cli.run("dead", "export", NAME, "--output", str(tmp_path / "half.jsonl"))
    assert isinstance(failed.exception, TypeError)
    assert not (tmp_path / "half.jsonl").exists()


def test_show_includes_causes_and_traceback(cli: DeadLetterCommands) -> None:
    causes, traceback = ["KeyError: \x1b[2J"], "Traceback:\n  in price\x1b[2J"
    number = str(cli.add_dead_letter(uuid.uuid4(), causes=causes, traceback=traceback))
    [record], shown = cli.json("dead", "show", NAME, number), cli.output("dead", "show", NAME, number)
    assert (record["causes"], record["traceback"]) == (causes, traceback)
    assert "KeyError" in shown
    assert "\n      in price" in shown
    assert "\x1b" not in shown
