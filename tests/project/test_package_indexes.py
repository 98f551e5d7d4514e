"""The architecture page refers readers to each package's docstring for its modules."""

import ast
from pathlib import Path

from tests.support.paths import ROOT


def _unlisted(index: Path) -> list[str]:
    docstring = ast.get_docstring(ast.parse(index.read_text())) or ""
    modules = [*index.parent.glob("[a-z]*.py"), *(child.parent for child in index.parent.glob("*/__init__.py"))]
    return [
        str(module.relative_to(ROOT))
        for module in modules
        if f"`{module.stem}`" not in docstring and f"`{module.stem}." not in docstring
    ]


def test_package_docstrings_name_every_module() -> None:
    indexes = [index for package in ("outbox", "consumer") for index in (ROOT / package).rglob("__init__.py")]
    assert indexes
    assert [module for index in indexes for module in _unlisted(index)] == []
