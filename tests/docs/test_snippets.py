"""Validate every fenced code block in the manual according to the mark above it.

``<!-- test: NAME -->``  a test refers to the block by page and name
``<!-- from: PATH -->``  the block is an excerpt of that file
``<!-- file: PATH -->``  the page's test writes and runs the file; likewise ``change`` and ``terminal``
``<!-- drawing -->``     a diagram, which is not checked

Unmarked blocks must parse, and their commands, options and project imports must exist. A block in a language without
a parser needs a mark.
"""

from __future__ import annotations

import ast
import configparser
import importlib
import json
import re
import shlex
import tomllib
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import psycopg
import pytest
import typer
import yaml

from consumer.settings import ConsumerSettings
from outbox.settings import RelaySettings, unknown_variables
from tests.support.command_lines import EXTERNAL_PROGRAMS, PROJECT_COMMANDS, check_call
from tests.support.snippets import PAGES, ROOT, Block, blocks

#: Pages whose tests write and run every listed file.
RUN_AS_WRITTEN = {
    "README.md",
    "docs/tutorial.md",
    "docs/how-to/django.md",
    "docs/how-to/fastapi.md",
    "docs/how-to/flask.md",
    "docs/how-to/testing.md",
    "docs/how-to/two-services.md",
}
#: The arguments of builtins do not appear in the process list.
BUILT_IN = {".", "echo", "export", "jobs", "kill", "printf", "true"}
#: Arguments that may contain a password: URLs with credentials, URL or secret variables, and password options.
PASSWORD_ARGUMENT = re.compile(
    r"://[^/@\s]*:[^/@\s]*@|\$\{?\w*(URL|URI|DSN|PASS|SECRET|AUTH)|(URL|PASS\w*|SECRET|AUTH)=|^--?(pass\w*|requirepass|a)$",
    re.IGNORECASE,
)
#: Newer versions of Typer vendor Click, so the class cannot be imported from `click`.
UsageError: type[Exception] = typer.BadParameter.mro()[1]


@pytest.mark.parametrize("block", [block for page in PAGES for block in blocks(page)], ids=str)
def test_code_block_is_valid(block: Block, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = re.findall(r"\b(?:OUTBOX|CONSUMER)_[A-Z_]+\b", block.text)
    with monkeypatch.context() as patch:
        patch.setattr("os.environ", dict.fromkeys(variables, ""))
        assert unknown_variables(RelaySettings, ConsumerSettings) == {}
    if block.mark:
        assert MARKS[block.mark](block), f"{block.mark}: {block.name} does not match the block:\n{block.text}"
    elif block.language == "sql":
        parse_sql(request.getfixturevalue("postgres_url"), block.text)
    else:
        assert block.language in PARSERS, "no parser for this language; add a test mark"
        PARSERS[block.language](block.text)


@cache
def sources() -> list[str]:
    return [file.read_text() for file in (ROOT / "tests").rglob("test_*.py") if file != Path(__file__)]


def named_by_a_test(block: Block) -> bool:
    page = re.compile(rf"\b{re.escape(Path(block.page).stem)}\b")
    name = re.compile(rf'"{re.escape(block.name)}"|<!-- test: {re.escape(block.name)} -->')
    return any(name.search(test) and page.search(test) for test in sources() if block.name in test)


MARKS: dict[str, Callable[[Block], bool]] = {
    "test": named_by_a_test,
    "from": lambda block: block.text in (ROOT / block.name).read_text(),
    **dict.fromkeys(("file", "change", "terminal"), lambda block: block.page in RUN_AS_WRITTEN),
    "drawing": lambda block: block.language in ("", "text"),
}


def calls(line: str) -> Iterator[list[str]]:
    """Split a shell line into commands, omitting variable assignments and redirections."""
    words = shlex.shlex(re.sub(r"\d?>+ *(&\d|\S+)", "", line), posix=True, punctuation_chars=True)
    words.whitespace_split = True
    call: list[str] = []
    for word in [*words, ";"]:
        if set(word) <= set("();|&"):
            if call:
                yield call
            call = []
        elif call or not re.match(r"\w+=|opentelemetry-instrument$|\$$", word):
            call.append(word)


def join_continued_lines(text: str) -> str:
    return text.replace("\\\n", "")


def check_commands(text: str) -> None:
    lines = re.findall(r"^ *\$ (.*)", join_continued_lines(text), re.MULTILINE)
    assert lines, "commands must begin with $"
    for line in lines:
        for words in calls(line):
            check_call(words)


def commands_exposing_passwords(text: str) -> list[list[str]]:
    """Return the fenced and inline commands that expose a password in the process list."""
    lines = re.findall(r"^[ #]*(?:\$ |(?=docker run))(.*)", join_continued_lines(text), re.MULTILINE)
    known = "|".join(map(re.escape, sorted((EXTERNAL_PROGRAMS | PROJECT_COMMANDS.keys()) - BUILT_IN)))
    lines += re.findall(rf"(?<!`)`((?:\w+=\S* )*(?:{known}) [^`\n]+)`(?!`)", text)
    found = []
    for line in lines:
        # Extract $(…) first, because shlex treats a quoted substitution as one word.
        inner = re.findall(r"\$\(([^()]*)\)", line)
        for words in [call for part in [re.sub(r"\$\([^()]*\)", "", line), *inner] for call in calls(part)]:
            if words[0] not in BUILT_IN and any(map(PASSWORD_ARGUMENT.search, words[1:])):
                found.append(words)
    return found


@pytest.mark.parametrize("page", [*PAGES, ROOT / "Dockerfile"], ids=lambda page: str(page.relative_to(ROOT)))
def test_no_documented_command_has_a_password_among_its_arguments(page: Path) -> None:
    assert commands_exposing_passwords(page.read_text()) == []


@pytest.mark.parametrize(
    "text",
    [
        '$ outbox roles | psql --set ON_ERROR_STOP=1 "$ADMIN_URL"',
        '$ redis-cli -u "$ADMIN_URL" ACL SAVE',
        "$ A=1 psql postgresql://shop:pw@db/shop",
        '$ psql --quiet \\\n    "$ADMIN_URL"',
        "Run `redis-cli -a pw ping`, and",
        "#   docker run --rm -e DATABASE_URL=… outbox-consumer outbox relay",
        '$ echo "$(openssl passwd "$PASSWORD")"',
    ],
)
def test_password_argument_is_detected(text: str) -> None:
    assert len(commands_exposing_passwords(text)) == 1


def check_python(text: str) -> None:
    """Check the syntax, and that imported project names and their attributes exist."""
    tree, imported = ast.parse(text), {}
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] in PROJECT_COMMANDS:
            module = importlib.import_module(node.module or "")
            imported |= {each.asname or each.name: getattr(module, each.name) for each in node.names}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in imported:
            getattr(imported[node.value.id], node.attr)


def check_dockerfile(text: str) -> None:
    for line in text.splitlines():
        instruction, _, rest = line.partition(" ")
        assert instruction in {"FROM", "RUN", "COPY", "WORKDIR", "ENV", "USER", "CMD"}, line
        if instruction in ("RUN", "CMD"):
            for words in [json.loads(rest)] if rest.startswith("[") else calls(rest):
                check_call(words)


def parse_sql(url: str, text: str) -> None:
    """Check the syntax only: PL/pgSQL also parses statements in a branch that never runs."""
    with psycopg.connect(url) as connection:
        connection.execute(f"DO $parsed$ BEGIN IF false THEN {text}\nEND IF; END $parsed$".encode())


PARSERS: dict[str, Callable[[str], object]] = {
    "console": check_commands,
    "python": check_python,
    "dockerfile": check_dockerfile,
    "json": json.loads,
    "yaml": lambda text: list(yaml.safe_load_all(text)),
    "toml": tomllib.loads,
    "ini": lambda text: configparser.ConfigParser().read_string(text),
}


@pytest.mark.parametrize(
    ("language", "text"),
    [
        ("console", "$ true && A=1 outbox migrat"),
        ("console", "$ outbox relay > log 2>&1 &\n$ consumer run a:b --proceses 2  # two"),
        ("console", "$ consumer dead show shop"),
        ("console", "$ make demmo"),
        ("console", "$ pip install 'outbox-consumer[metric]'"),
        ("python", "from outbox import recrod"),
        ("python", "from outbox import schema\nschema.include_objects"),
        ("python", "record("),
        ("dockerfile", 'CMD ["consumer", "rum"]'),
        ("json", "{'a': 1}"),
        ("yaml", "a: b: c"),
        ("ini", "pool_mode = transaction"),
    ],
)
def test_invalid_snippet_is_rejected(language: str, text: str) -> None:
    with pytest.raises(
        (AssertionError, AttributeError, ValueError, SyntaxError, UsageError, yaml.YAMLError, configparser.Error)
    ):
        PARSERS[language](text)


def test_invalid_sql_is_rejected(postgres_url: str) -> None:
    with pytest.raises(psycopg.errors.SyntaxError):
        parse_sql(postgres_url, "ALTER ROLE relay SETT x = 1;")
