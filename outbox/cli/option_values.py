"""Parsers for the values of options: durations and lists of roles."""

from __future__ import annotations

import csv
import math
from collections.abc import Callable

import typer

from outbox.settings.values import duration


def duration_parser(unit: str, minimum: float, maximum: float = math.inf) -> Callable[[str], float]:
    """Return the parser of an option that takes a number of `unit`, or a duration as the settings accept it."""

    def parse(value: str) -> float:
        try:
            number = float(duration(str(value).strip(), unit))  # Typer also passes the default, which is a number
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None
        if not number >= minimum:  # also true for NaN
            raise typer.BadParameter(f"must be at least {minimum:g} (in {unit}), got {value}")
        if number > maximum:
            raise typer.BadParameter(f"must be at most {maximum:g} (in {unit}), got {value}")
        return number

    return parse


def split_roles(values: list[str] | None) -> list[str]:
    """Split each value at its commas. As in SQL, a name in double quotes can contain one."""
    roles = []
    for value in values or ():
        try:
            fields = next(csv.reader([value], skipinitialspace=True))
        except csv.Error:  # a line break
            fields = []
        names = [field.strip() for field in fields if field.strip()]
        if not names:
            raise typer.BadParameter(f"must be a role, or roles separated by commas, got {value!r}")
        roles += names
    return roles
