"""What is kept of an error."""

from __future__ import annotations

import importlib
import json
from pathlib import Path

import pytest

from consumer.processing.errors import place


def test_an_error_has_the_place_in_the_users_own_code() -> None:
    with pytest.raises(json.JSONDecodeError) as caught:
        json.loads("{")
    assert (
        place(caught.value, "shop") == f"test_blame.py:{caught.traceback[0].lineno + 1} in {caught.traceback[0].name}"
    )
    assert place(ValueError("never raised"), "shop") == ""


def test_a_handler_that_is_installed_is_the_users_own_with_its_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for package, code in {
        "shop_of_blame": "from shop_of_blame import prices\n\ndef sell(drink):\n    return prices.of(drink)\n",
        "library_of_blame": "def look(prices, name):\n    return prices[name]\n",
    }.items():
        (tmp_path / "site-packages" / package).mkdir(parents=True)
        (tmp_path / "site-packages" / package / "__init__.py").write_text(code)
    (tmp_path / "site-packages/shop_of_blame/prices.py").write_text(
        "from library_of_blame import look\n\ndef of(drink):\n    return look({}, drink)\n"
    )
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    with pytest.raises(KeyError) as caught:
        importlib.import_module("shop_of_blame").sell("mocha")
    assert place(caught.value, "shop_of_blame.handlers") == "prices.py:4 in of"
