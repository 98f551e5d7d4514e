"""Imports have no side effects and load only what is used. The layers are checked by import-linter (`make lint`)."""

import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from outbox import relay, settings
from tests.support.paths import ROOT


@pytest.mark.long
def test_outbox_command_does_not_import_sqlalchemy() -> None:
    """The relay does not need SQLAlchemy, which would take a third of its startup time."""
    program = "import outbox.cli.application, consumer.extension; assert outbox.record"
    assert "sqlalchemy" not in _loaded_by(program)


_SLOW_LIBRARIES = {"sqlalchemy", "alembic", "redis", "typer", "rich", "pydantic", "pydantic_settings", "tenacity"}


def _loaded_by(program: str, *arguments: str) -> set[str]:
    """Run `program` in a new interpreter and return the modules that it loaded."""
    command = [sys.executable, "-c", f"import sys\n{program}\nprint('\\n', *sys.modules)", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


_RECORD_WITH_PSYCOPG = """
import asyncio, psycopg
from outbox import Event, record, record_async

async def record_asynchronously():
    async with await psycopg.AsyncConnection.connect(sys.argv[1]) as connection:
        await record_async(connection, Event(topic="orders", type="placed", payload={}))

with psycopg.connect(sys.argv[1]) as connection:
    record(connection, Event(topic="orders", type="placed", payload={}))
asyncio.run(record_asynchronously())
"""

_RECORD_WITH_DJANGO = """
import django
from django.conf import settings
from django.db import connection, transaction
from psycopg.conninfo import conninfo_to_dict

options = conninfo_to_dict(sys.argv[1])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
settings.configure(INSTALLED_APPS=["consumer.django"], DATABASES={"default": database})
django.setup()
from outbox import Event, record

with transaction.atomic():
    record(connection, Event(topic="orders", type="placed", payload={}), Event(topic="orders", type="paid", payload={}))
"""

_RECORD_WITH_SQLALCHEMY = """
import sqlalchemy
from sqlalchemy.orm import Session, scoped_session, sessionmaker

engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(sys.argv[1]))
for caller in engine.connect(), Session(engine), scoped_session(sessionmaker(engine)):
    record(caller, Event(topic="orders", type="placed", payload={}))
    caller.commit()
"""


def _count_events(url: str) -> int:
    with psycopg.connect(url) as connection:
        return len(connection.execute("SELECT FROM outbox").fetchall())


@pytest.mark.long
@pytest.mark.parametrize("program", [_RECORD_WITH_PSYCOPG, _RECORD_WITH_DJANGO], ids=["psycopg", "django"])
def test_recording_loads_no_slow_library(database_url: str, program: str) -> None:
    assert _loaded_by(program, database_url) & _SLOW_LIBRARIES == set()
    assert _count_events(database_url) == 2


@pytest.mark.long
def test_sqlalchemy_may_be_imported_after_the_first_record(database_url: str) -> None:
    assert "sqlalchemy" in _loaded_by(_RECORD_WITH_PSYCOPG + _RECORD_WITH_SQLALCHEMY, database_url)
    assert _count_events(database_url) == 5


_RUN_COMMAND = """
from outbox.cli import main

try:
    main()
except SystemExit as stopped:
    assert not stopped.code
"""


@pytest.mark.long
def test_help_loads_no_driver_and_no_settings() -> None:
    assert _loaded_by(_RUN_COMMAND, "--help") & {"psycopg", *_SLOW_LIBRARIES} == {"typer", "rich"}


@pytest.mark.long
def test_status_does_not_load_other_commands(
    database_url: str, redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("REDIS_URL", redis_url)
    loaded = _loaded_by(_RUN_COMMAND, "status")
    unused = {
        "outbox.operations.replay",
        "outbox.diagnostics.trace",
        "outbox.telemetry.endpoint",
        "outbox.cli.children",
    }
    assert "outbox.diagnostics.monitoring" in loaded
    assert loaded & {"sqlalchemy", "alembic", "rich", "outbox.relay.loop", *unused} == set()


def test_lazy_names_resolve() -> None:
    assert all(getattr(settings, name) for name in settings.__all__)
    assert set(settings.__all__) <= set(dir(settings))
    assert [getattr(relay, name).__name__ for name in relay.__all__] == relay.__all__
    assert not hasattr(settings, "missing")
    assert not hasattr(relay, "missing")


#: Imports modules and prints each socket, process or environment access that their code causes. The stack walk stops at
#: the import system, so side effects of importing other libraries are ignored.
_WATCH = """
import importlib, os, sys
root, modules = sys.argv[1], sys.argv[2:]
ours = tuple(os.path.join(root, package) + os.sep for package in ("outbox", "consumer"))

def our_frame():
    frame = sys._getframe(2)
    while frame is not None and not frame.f_code.co_filename.startswith("<frozen importlib"):
        if frame.f_code.co_filename.startswith(ours):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
        frame = frame.f_back

def report(what):
    if where := our_frame():
        print(where, what)

def audit(event, arguments):
    if event.startswith("socket.") or event in ("subprocess.Popen", "os.system", "os.fork", "os.putenv"):
        report(event)

class Watched(type(os.environ)):
    def __getitem__(self, name):
        if not name.startswith("PYDANTIC_"):  # pydantic reads these when a model is defined
            report(f"environment {name}")
        return super().__getitem__(name)
    def __iter__(self):
        report("environment")
        return super().__iter__()

os.environ.__class__ = Watched
sys.addaudithook(audit)
for module in modules:
    importlib.import_module(module)
print("imported", len(modules))
"""


def _import_watched(root: Path, modules: list[str]) -> list[str]:
    command = [sys.executable, "-c", _WATCH, str(root), *modules]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def _our_modules() -> list[str]:
    files = [file for package in ("outbox", "consumer") for file in (ROOT / package).rglob("*.py")]
    paths = [file.relative_to(ROOT).with_suffix("") for file in files if file.stem != "__main__"]
    modules = [".".join(path.parts).removesuffix(".__init__") for path in paths]
    return [name for name in modules if not name.startswith("consumer.django.") or name.endswith(".orm")]  # an app


@pytest.mark.long
def test_importing_opens_no_socket_and_reads_no_environment() -> None:
    modules = _our_modules()
    assert _import_watched(ROOT, modules) == [f"imported {len(modules)}"]


#: Imports modules, and prints each place in another library or in the import system that then holds code of ours.
_FIND_PATCHES = """
import importlib, os, sys, types
ours = ("outbox", "consumer", "pytest_outbox")
folders = tuple(os.path.abspath(name) + os.sep for name in ours)
for name in *sys.argv[1:], "sqlalchemy.orm", "sqlalchemy.ext.asyncio", "django.db.transaction", "flask":
    importlib.import_module(name)
from sqlalchemy import Engine, Pool
from sqlalchemy.orm import Session

def is_ours(value):
    if type(value) in (types.MethodType, classmethod, staticmethod):
        return is_ours(value.__func__)
    if type(value) is types.FunctionType:  # functools.wraps copies the name of the module
        return value.__code__.co_filename.startswith(folders)
    kind = value if issubclass(type(value), type) else type(value)
    return str(kind.__module__).partition(".")[0] in ours

places = {"sys.meta_path": sys.meta_path, "sys.path_hooks": sys.path_hooks}
for target in Engine, Pool, Session:
    for event in target.dispatch._event_names:
        places[f"{target.__name__} {event}"] = getattr(target.dispatch._for_class(target), event)
for name, module in list(sys.modules.items()):
    if name.partition(".")[0] not in (*ours, "__main__", "__mp_main__"):
        for attribute, value in list(getattr(module, "__dict__", {}).items()):
            places[f"{name}.{attribute}"] = [value, *(vars(value).values() if issubclass(type(value), type) else ())]
print(*(place for place, values in places.items() if any(map(is_ours, values))), sep="\\n", end="")
"""


@pytest.mark.long
def test_importing_patches_no_other_library() -> None:
    command = [sys.executable, "-c", _FIND_PATCHES, "pytest_outbox", *_our_modules()]
    assert subprocess.check_output(command, cwd=ROOT, text=True, timeout=120) == ""


@pytest.mark.long
def test_side_effect_check_detects_sockets_and_environment_reads(tmp_path: Path) -> None:
    (tmp_path / "outbox").mkdir()
    (tmp_path / "outbox" / "__init__.py").write_text(
        "import os, socket\nX = os.environ.get('DATABASE_URL')\nY = os.getenv('A', 'b')\n"
        "Z = {**os.environ}\nS = socket.socket()\n"
        "from pydantic_settings import BaseSettings\nclass P(BaseSettings):\n    a: int = 1\nP()\n"
    )
    *found, last = _import_watched(tmp_path, ["outbox"])
    lines = {int(line.split(":")[1].split()[0]) for line in found}
    assert last == "imported 1"
    assert lines >= {2, 3, 4, 5, 9}


#: Creates a worker, and starts ``consumer run`` up to the import of the application.
_CREATE_WORKER = """
from consumer import Consumer, Order
from consumer.cli import main
from consumer.settings import ConsumerSettings
from consumer.worker import Worker

consumer = Consumer("shop", topics=["orders"])
has_features = sys.argv[1] == "features"
if has_features:
    consumer.on("placed", order=Order.KEY)(print)
    consumer.keep_copy("orders", topic="orders", type="order")
where = {"database_url": sys.argv[2], "redis_url": sys.argv[3]}
Worker(consumer, ConsumerSettings(**where, concurrency=2 if has_features else 1))

sys.argv[1:] = ["run", "missing:consumer"]
try:
    main()
except SystemExit as stopped:
    assert stopped.code == 1
"""
#: Libraries, commands and features that a worker without kept copies does not use.
_UNUSED_BY_PLAIN_WORKER = {
    "alembic",
    "rich",
    "consumer.cli.application",
    "consumer.copies.changes",
    "consumer.copies.resync",
    "consumer.dashboard",
    "consumer.operations.reconcile",
    "outbox.cli.application",
    "outbox.diagnostics.monitoring",
    "outbox.operations",
    "outbox.relay",
}


@pytest.mark.long
def test_worker_imports_only_the_features_of_its_consumer(postgres_url: str, redis_url: str) -> None:
    optional = {f"consumer.worker.{name}" for name in ("copies", "key_order.lanes", "running.concurrent")}
    assert optional <= _loaded_by(_CREATE_WORKER, "features", postgres_url, redis_url)
    loaded = _loaded_by(_CREATE_WORKER, "plain", postgres_url, redis_url)
    assert "consumer.cli.services" in loaded
    assert loaded & (optional | _UNUSED_BY_PLAIN_WORKER) == set()
