"""The packages' own files are read as UTF-8 in any locale."""

import os
import subprocess
import sys

import pytest


@pytest.mark.long
def test_packages_import_in_an_ascii_locale() -> None:
    locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    command = [sys.executable, "-c", "import outbox.relay, consumer.background"]
    result = subprocess.run(command, env=os.environ | locale, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
