"""The source location stored with an error."""

from __future__ import annotations

import importlib
import json
from pathlib import Path

import pytest

from consumer.processing.failures.errors import location


def test_location_is_in_user_code() -> None:
    with pytest.raises(json.JSONDecodeError) as caught:
        json.loads("{")
    assert (
        location(caught.value, "shop")
        == f"test_error_location.py:{caught.traceback[0].lineno + 1} in {caught.traceback[0].name}"
    )
    assert location(ValueError("never raised"), "shop") == ""


def test_installed_handler_package_counts_as_user_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for package, code in {
        "shop_under_test": "from shop_under_test import prices\n\ndef sell(drink):\n    return prices.of(drink)\n",
        "library_under_test": "def look(prices, name):\n    return prices[name]\n",
    }.items():
        (tmp_path / "site-packages" / package).mkdir(parents=True)
        (tmp_path / "site-packages" / package / "__init__.py").write_text(code)
    (tmp_path / "site-packages/shop_under_test/prices.py").write_text(
        "from library_under_test import look\n\ndef of(drink):\n    return look({}, drink)\n"
    )
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    with pytest.raises(KeyError) as caught:
        importlib.import_module("shop_under_test").sell("mocha")
    assert location(caught.value, "shop_under_test.handlers") == "prices.py:4 in of"
