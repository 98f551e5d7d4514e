"""The released names of `outbox.inserts`."""

from outbox.inserts import DRIVERS, insert, insert_expression, insert_parameters

__all__ = ["DRIVERS", "insert", "insert_expression", "insert_parameters"]
