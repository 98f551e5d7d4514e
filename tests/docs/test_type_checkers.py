"""Strict mypy and pyright accept the guides' code, and reject mistakes with a declaration."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import django
import pytest

from tests.support import npm
from tests.support.snippets import ROOT, blocks, shown

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.xdist_group("type_checkers")]

PYRIGHT = "pyright@1.1.414"

#: The messages of a checker, by file and line.
Errors = dict[tuple[str, int], str]

#: Each line that a checker must reject ends with "# wrong". For a handler, that is the decorator's line.
MISTAKES = """
from dataclasses import dataclass

from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from consumer import Envelope
from handlers_page import RECEIVED, Payment, wallet
from outbox import EventType, record, record_async


@dataclass
class Refund:
    cents: int


class Patch(BaseModel):
    name: str | None = None


PATCHED = EventType("people", "person.patched", Patch)
EITHER = EventType[Payment | Refund]("payments", "payment.changed", Payment | Refund)


async def produce(session: Session, async_session: AsyncSession, payment: Payment) -> None:
    record(session, RECEIVED(payment, key=7, version=1), EITHER(payment), EITHER(Refund(1)))
    await record_async(async_session, RECEIVED(payment))
    record(session, PATCHED(Patch()), PATCHED(Patch().model_dump(exclude_unset=True), key=7))
    record(session, RECEIVED(Refund(1)))  # wrong
    record(session, RECEIVED({"amount": "1"}))  # wrong
    record(session, EITHER("1"))  # wrong
    record(session, RECEIVED)  # wrong
    await record_async(async_session, RECEIVED(Refund(1)))  # wrong


@wallet.on(RECEIVED)
def synchronous(event: Envelope[Payment], session: Session) -> None: ...
@wallet.on(RECEIVED)
async def asynchronous(event: Envelope[Payment], session: AsyncSession) -> None: ...
@wallet.on_batch(RECEIVED)
def batch(events: list[Envelope[Payment]], session: Session) -> None: ...
@wallet.on_batch(RECEIVED)
async def asynchronous_batch(events: list[Envelope[Payment]], session: AsyncSession) -> None: ...
@wallet.on(EITHER)
def union(event: Envelope[Payment | Refund]) -> None: ...
@wallet.on(RECEIVED)
def wider(event: Envelope[Payment | Refund]) -> None: ...
@wallet.on(RECEIVED)
def without_class(event: Envelope) -> None: ...


@wallet.on(RECEIVED)  # wrong
def synchronous_of_other_class(event: Envelope[Refund], session: Session) -> None: ...
@wallet.on(RECEIVED)  # wrong
async def asynchronous_of_other_class(event: Envelope[Refund], session: AsyncSession) -> None: ...
@wallet.on_batch(RECEIVED)  # wrong
def batch_of_other_class(events: list[Envelope[Refund]], session: Session) -> None: ...
@wallet.on_batch(RECEIVED)  # wrong
async def asynchronous_batch_of_other_class(events: list[Envelope[Refund]], session: AsyncSession) -> None: ...
@wallet.on(RECEIVED)  # wrong
def without_envelope(event: Payment) -> None: ...
@wallet.on_batch(RECEIVED)  # wrong
def batch_without_list(event: Envelope[Payment], session: Session) -> None: ...
@wallet.on(EITHER)  # wrong
def narrower(event: Envelope[Payment]) -> None: ...


async def call_directly(event: Envelope[Payment], session: AsyncSession) -> None:
    await asynchronous(event, session)
    await asynchronous(event, 5)  # wrong
"""

#: What the guides leave to the reader.
USER = """
class User(BaseModel):
    tenant_id: int


def current_user() -> User:
    return User(tenant_id=1)
"""
FLASK_APP = """
app = create_app("postgresql://")


class User:
    tenant_id: int


def current_user() -> User | None:
    return None
"""
SESSIONS = "from handlers_page import SessionLocal\n"


def snippets(guide: str, *names: str) -> str:
    return "\n".join(shown(f"docs/how-to/{guide}.md", name) for name in names)


def files(page: str) -> dict[str, str]:
    """Return a page's files, except for its tests, which have no annotations."""
    found = {block.name: block.text for block in blocks(ROOT / page) if block.mark == "file"}
    return {name: text for name, text in found.items() if "test" not in name}


def guide_files() -> dict[str, str]:
    """Return the guides' code as the modules of one project."""
    fastapi = files("docs/how-to/fastapi.md")
    fastapi["main.py"] += snippets("fastapi", "middleware") + USER + snippets("fastapi", "tenant")
    flask = files("docs/how-to/flask.md")["shop.py"] + FLASK_APP + snippets("flask", "middleware", "tenant")
    project = {
        "handlers_page.py": snippets("handlers", "example"),
        "context_page.py": snippets("context", "example", "around"),
        "upgrade_page.py": SESSIONS + snippets("upgrade", "ignore", "fields", "second-version"),
        "flask_page.py": flask,
        "shop/__init__.py": "",
        **fastapi,
    }
    for name, text in files("docs/tutorial.md").items():
        project[f"tutorial_{name}"] = re.sub(r"from (database|events) ", r"from tutorial_\1 ", text)
    for name, text in files("docs/how-to/django.md").items():
        project[name] = text.replace("django.tasks", "django_tasks") if django.VERSION < (6,) else text
    return project


def mypy(project: Path, _tools: Path) -> Errors:
    (project / "mypy.ini").write_text(f"[mypy]\nstrict = true\nmypy_path = {ROOT}\nfollow_imports = silent\n")
    command = [sys.executable, "-m", "mypy", "--cache-dir", os.devnull, "."]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    errors = re.findall(r"^(\S+):(\d+): error: (.*)", done.stdout, re.MULTILINE)
    return {(file, int(line)): message for file, line, message in errors}


def pyright(project: Path, tools: Path) -> Errors:
    program = npm.install(PYRIGHT, tools) / "pyright/index.js"
    (project / "pyrightconfig.json").write_text(json.dumps({"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}))
    command = ["node", str(program), "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    return {
        (str(Path(found["file"]).relative_to(project)), found["range"]["start"]["line"] + 1): found["message"]
        for found in json.loads(done.stdout)["generalDiagnostics"]
        if found["severity"] == "error"
    }


@pytest.fixture(scope="module", params=[mypy, pytest.param(pyright, marks=pytest.mark.extended)])
def errors(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Errors:
    """One checker's errors in the guides and in `MISTAKES`."""
    project = tmp_path_factory.mktemp("project").resolve()
    for name, text in {**guide_files(), "mistakes.py": MISTAKES}.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    check: Callable[[Path, Path], Errors] = request.param
    return check(project, tmp_path_factory.mktemp("tools"))


def test_guides_are_accepted(errors: Errors) -> None:
    assert {place: message for place, message in errors.items() if place[0] != "mistakes.py"} == {}


def test_exactly_the_mistakes_are_rejected(errors: Errors) -> None:
    lines = dict(enumerate(MISTAKES.splitlines(), 1))
    wrong = {number: line for number, line in lines.items() if line.endswith("# wrong")}
    assert {number: lines[number] for file, number in errors if file == "mistakes.py"} == wrong
