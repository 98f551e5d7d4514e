"""`--groups` and `--error`."""

from __future__ import annotations

import json
import uuid

import pytest

from tests.support.dead_letter_commands import NAME, DeadLetterCommands

ERRORS = [
    ("KeyError", "KeyError: 'currency' (till.py:14 in sell)"),
    ("KeyError", "KeyError: 'amount' (as in a.py:1 in f) (till.py:14 in sell)"),
    ("KeyError", "KeyError: 'currency' (till.py:140 in <lambda>)"),
    ("KeyError", "KeyError: no place (50%)"),
    ("MyKeyError", f"MyKeyError: {'long ' * 50}(till.py:14 in sell)"),
    ("Bank.Declined", "Declined: no (bank.py:3 in pay)"),
    ("Card.Declined", "Declined: no (card.py:3 in pay)"),
    (None, "invalid JSON at byte 3"),
]


@pytest.fixture(autouse=True)
def failures(cli: DeadLetterCommands) -> None:
    for error_class, error in ERRORS:
        cli.add_dead_letter(uuid.uuid4(), error_class=error_class, error=error, reason="payload")
        cli.add_waiting(error_class=error_class, error=error)


@pytest.mark.long
@pytest.mark.parametrize("command", [("dead", "list"), ("waiting",)])
def test_each_printed_group_selects_its_members(cli: DeadLetterCommands, command: tuple[str, ...]) -> None:
    groups = [line.split(maxsplit=1) for line in cli.output(*command, NAME, "--groups").splitlines()]
    assert groups[0] == ["2", "KeyError at till.py:14 in sell"]
    assert len(groups) == 7
    selected = [[row["number"] for row in cli.json(*command, NAME, "--error", label)] for _, label in groups]
    assert [len(numbers) for numbers in selected] == [int(count) for count, _ in groups]
    assert sorted(number for numbers in selected for number in numbers) == list(range(1, 9))
    (group,) = cli.json(*command, NAME, "--groups", "--error", "Bank.Declined")
    assert (group["error"], group["place"], group["count"]) == ("Bank.Declined", "bank.py:3 in pay", 1)


@pytest.mark.long
def test_error_accepts_names_places_and_messages(cli: DeadLetterCommands) -> None:
    expected = {
        "KeyError": [1, 2, 3, 4],
        "builtins.KeyError": [1, 2, 3, 4],
        "KeyError at till.py:14": [1, 2],
        "KeyError: 'currency'": [1, 3],
        "Declined": [6, 7],
        "shop.errors.Bank.Declined": [6],
        "payload": [8],
    } | {text: [] for text in ("Error", "", " ", "%", "…", "KeyError: 'curr", "KeyError at till.py:1")}
    assert {text: cli.numbers("--error", text) for text in expected} == expected


@pytest.mark.long
def test_error_accepts_what_the_list_printed(cli: DeadLetterCommands) -> None:
    printed = [line.split("attempts  ")[1].split("  ")[0] for line in cli.output("dead", "list", NAME).splitlines()]
    assert [cli.numbers("--error", text) for text in printed] == [[number] for number in range(1, 9)]


@pytest.mark.long
def test_actions_change_only_the_selected_error(cli: DeadLetterCommands) -> None:
    exported = cli.output("dead", "export", NAME, "--error", "Declined").splitlines()
    assert [json.loads(line)["number"] for line in exported] == [6, 7]
    assert cli.json("dead", "requeue", NAME, "--error", "KeyError", "--yes")["requeued"] == 4
    assert cli.json("dead", "discard", NAME, "--error", "Declined", "--yes")["discarded"] == 2
    assert cli.numbers() == [5, 8]
    assert cli.json("give-up", NAME, "--error", "MyKeyError", "--yes")["given_up"] == 1
    assert len(cli.numbers("--error", "MyKeyError at till.py:14 in sell")) == 2
