"""Messages help a user who has installed the package from a git URL or a wheel, and has no clone."""

import ast
import re
import tomllib

import pytest
from packaging.requirements import Requirement
from typer.main import get_command

from consumer.cli import app as consumer_app
from docs.site.reference import MANUAL_CITATION, manual_link
from outbox.cli import app as outbox_app
from outbox.text.extras import _REQUIREMENTS, missing_extra
from tests.support.paths import ROOT

pytestmark = pytest.mark.long


def strings_of(path):
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return [node.value for node in constants if isinstance(node.value, str)]


def help_texts(command):
    yield command.help or ""
    yield from (getattr(parameter, "help", None) or "" for parameter in command.params)
    for subcommand in getattr(command, "commands", {}).values():
        yield from help_texts(subcommand)


@pytest.fixture(scope="module")
def texts():
    paths = [ROOT / "pytest_outbox.py", *(ROOT / "outbox").rglob("*.py"), *(ROOT / "consumer").rglob("*.py")]
    found = [text for path in paths for text in strings_of(path)]
    for app in (outbox_app, consumer_app):
        found += help_texts(get_command(app))
    return [" ".join(text.split()) for text in found]


def test_no_message_needs_a_clone(texts):
    assert [text for text in texts if re.search(r"\w\.md\b|\bclone of|your clone", text)] == []


def test_cited_headings_exist(texts):
    # manual_link raises an error for any citation that it cannot find.
    links = {manual_link(found[1]) for text in texts for found in MANUAL_CITATION.finditer(text)}
    assert "[Row-level security](../operations/roles.md#row-level-security)" in links


@pytest.mark.parametrize("citation", ["No such page", "TLS > No such section"])
def test_citation_of_a_missing_heading_is_an_error(citation):
    with pytest.raises(LookupError, match=citation):
        manual_link(citation)


@pytest.mark.parametrize("extra", _REQUIREMENTS)
def test_hint_installs_the_packages_of_the_extra(extra):
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"][extra]
    hinted = re.findall(r'"(.+?)"', missing_extra("a feature", extra))
    assert [(each.name, each.specifier) for each in map(Requirement, hinted)] == [
        (each.name, each.specifier) for each in map(Requirement, declared)
    ]
