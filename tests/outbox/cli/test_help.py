"""The options that ``--help`` shows."""

import re

import pytest

from tests.support.cached_cli import invoke
from tests.support.commands import APPS


@pytest.mark.parametrize(
    ("line", "switch"),
    [("outbox", "--version"), ("outbox relay", "--strict"), ("consumer dead list", "--json")],
)
def test_switches_are_shown_without_a_value(line: str, switch: str) -> None:
    program, *words = line.split()
    text = invoke(APPS[program], [*words, "--help"]).output
    assert switch in text
    assert not re.search(r"<bool>|BOOLEAN", text)
    assert re.search(r"--env-file +FILE|--schema +(<str>|TEXT)", text)
