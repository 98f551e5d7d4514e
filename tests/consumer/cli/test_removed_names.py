"""A command that meets a removed option or Python name says what to do instead."""

import sys

import pytest

from consumer.cli import app
from consumer.cli.loading import load_or_report
from outbox.errors import SettingsError
from tests.support import cached_cli


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("run shop:wallet --threads 8", "--concurrency"),
        ("run --threads=8 shop:wallet", "--concurrency"),
        ("reconcile shop:wallet --grace 60", "outbox status --check"),
    ],
)
def test_removed_option_names_its_replacement(command, remedy):
    result = cached_cli.invoke(app, command.split(), env={"COLUMNS": "200"})
    assert result.exit_code == 2
    assert remedy in result.output


@pytest.mark.parametrize(
    ("source", "cites_the_manual"),
    [
        ("from outbox.schema import engine", True),
        ("import consumer.dead_letters", True),
        ("from outbox import replay", True),
        ("from json import engine", False),
        ("import outbox_of_the_shop", False),
        ("raise ImportError('no name')", False),
    ],
)
def test_missing_name_of_the_library_cites_the_upgrade_steps(source, cites_the_manual, tmp_path, monkeypatch):
    (tmp_path / "upgraded_shop.py").write_text(source)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    with pytest.raises(SettingsError, match="cannot import 'upgraded_shop'") as caught:
        load_or_report("upgraded_shop:wallet")
    assert ("Upgrade the package" in str(caught.value)) == cites_the_manual
