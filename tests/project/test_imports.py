"""Importing the packages has no side effects. The layers are checked by import-linter (`make lint`)."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT


@pytest.mark.long
def test_outbox_command_does_not_import_sqlalchemy() -> None:
    """The relay does not need SQLAlchemy, which would take a third of its startup time."""
    program = "import sys, outbox.cli, consumer.extension; sys.exit('sqlalchemy' in sys.modules or not outbox.record)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT).returncode == 0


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


@pytest.mark.long
def test_importing_opens_no_socket_and_reads_no_environment() -> None:
    files = [file for package in ("outbox", "consumer") for file in (ROOT / package).rglob("*.py")]
    paths = [file.relative_to(ROOT).with_suffix("") for file in files if file.stem != "__main__"]
    modules = [".".join(path.parts).removesuffix(".__init__") for path in paths]
    modules = [name for name in modules if not name.startswith("consumer.django.") or name.endswith(".orm")]  # an app
    assert _import_watched(ROOT, modules) == [f"imported {len(modules)}"]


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
