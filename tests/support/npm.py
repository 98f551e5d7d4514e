"""Install tools and schemas from npm. Tests that use this module need the registry, so they are marked `extended`."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest


def install(package_with_version: str, directory: Path) -> Path:
    """Install a package such as ``@asyncapi/parser@3.6.6`` in `directory`, and return its ``node_modules``.

    The registry is the one that npm is configured with. Skips the test if npm is not installed.
    """
    npm = shutil.which("npm")
    if npm is None:
        pytest.skip("npm is not installed")
    options = ["--no-save", "--no-package-lock", "--ignore-scripts", "--no-audit", "--no-fund"]
    command = [npm, "install", "--prefix", str(directory), *options, package_with_version]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return directory / "node_modules"
