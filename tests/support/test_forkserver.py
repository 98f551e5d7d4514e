"""A forked command behaves as it does in a new interpreter."""

import os
import subprocess
import sys

import pytest

from tests.support import forkserver

PROGRAM = """
import atexit, os, sys, threading
atexit.register(print, "at exit")
print(__name__, sys.argv[1:], os.getppid(), os.environ["GIVEN"], os.getcwd() in sys.path)
os.write(int(os.environ["DESCRIPTOR"]), b"x")
threading.Timer(0.05, print, ["a thread has finished"]).start()
exec(sys.argv[1])
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "ending"),
    [
        ("program.py", "pass"),
        ("-m program", "sys.exit(3)"),
        ("-m program", "sys.exit('a message')"),
        ("-m program", "1 / 0"),
        ("-P -m elsewhere", "sys.exit()"),
    ],
)
def test_output_and_exit_status(arguments, ending, tmp_path):
    (tmp_path / "path").mkdir()
    for name in "program.py", "path/elsewhere.py":
        (tmp_path / name).write_text(PROGRAM)
    command = [sys.executable, *arguments.split(), ending]
    with (tmp_path / "written").open("w") as file:
        given = {"GIVEN": "value", "DESCRIPTOR": str(file.fileno()), "PYTHONPATH": str(tmp_path / "path")}
        options = {"cwd": tmp_path, "env": os.environ | given, "pass_fds": [file.fileno()], "capture_output": True}
        options["env"].pop("PYTHONUNBUFFERED", None)
        forked = forkserver.run(command, **options)
        started = subprocess.run(command, **options)
    assert b"at exit" in started.stdout
    assert (forked.returncode, forked.stdout) == (started.returncode, started.stdout)
    assert forked.stderr.splitlines()[-1:] == started.stderr.splitlines()[-1:]
    assert (tmp_path / "written").read_text() == "xx"
