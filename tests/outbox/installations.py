"""Install the tables. `install_outbox` and `install_both` also serve as the `setup` of `own_postgres`."""

from functools import cache

from outbox.postgres import schema


def install_outbox(url: str) -> None:
    schema.upgrade(url, "outbox")


def install_both(url: str) -> None:
    install_outbox(url)
    schema.upgrade(url, "consumer")


@cache
def statements_until(branch: schema.Branch, revision: str, since: str | None = None) -> tuple[str, ...]:
    """Return the statements that migrate to an earlier revision."""
    statements = schema.upgrade_statements(branch, since=since)
    later = schema.upgrade_statements(branch, since=revision)
    assert statements[-len(later) :] == later
    return tuple(statements[: -len(later)])
