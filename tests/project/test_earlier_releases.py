"""Only the migrations know the releases before 0.9.0. Other source describes stored data by its form."""

import re

import pytest

from tests.support.paths import ROOT

#: A version from 0.1.0 to 0.8.x, but no part of an IP address, or words that stand for one.
EARLIER_RELEASE = re.compile(r"(?<![\d.])0\.[1-8]\.\d+(?!\.?\d)|\b(?:earlier|older)[\s#:-]+releases?\b", re.IGNORECASE)
SUFFIXES = {".py", ".pyi", ".lua", ".sql", ".html", ".js", ".css"}


@pytest.mark.long
def test_no_source_file_names_a_release_before_0_9_0():
    files = [ROOT / "pytest_outbox.py", *(ROOT / "outbox").rglob("*"), *(ROOT / "consumer").rglob("*")]
    sources = [file for file in files if file.suffix in SUFFIXES and "migrations" not in file.relative_to(ROOT).parts]
    named = {str(file.relative_to(ROOT)): EARLIER_RELEASE.findall(file.read_text()) for file in sources}
    assert {name: found for name, found in named.items() if found} == {}
