"""A child interpreter runs its parent's start-up hook."""

import os
import subprocess
import sys
import sysconfig
from types import SimpleNamespace

import pytest

from outbox.cli.interpreter import python_command

#: As some versions of OpenTelemetry's hook do, this one keeps itself out of child processes.
_HOOK = """
import os
print("hook", flush=True)
os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].partition(os.pathsep)[2]
"""
_PARENT = """
from outbox.cli.interpreter import python_command
python_command("application").replace_process()
"""


@pytest.mark.long
def test_hook_that_removes_itself_from_the_path_runs_in_the_child(tmp_path):
    (tmp_path / "hook").mkdir()
    (tmp_path / "hook/sitecustomize.py").write_text(_HOOK)
    (tmp_path / "application.py").write_text("print('child')")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path / "hook"), str(tmp_path)])}
    output = subprocess.check_output([sys.executable, "-c", _PARENT], env=environment, text=True)
    assert output.split() == ["hook", "hook", "child"]


@pytest.mark.parametrize("folder", ["stdlib", "purelib"])
def test_installed_hook_does_not_change_the_path(monkeypatch, folder):
    monkeypatch.setitem(sys.modules, "sitecustomize", SimpleNamespace(__file__=f"{sysconfig.get_path(folder)}/x.py"))
    assert python_command("outbox").environment == dict(os.environ)
