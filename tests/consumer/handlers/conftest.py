import pytest


@pytest.fixture
def shared_tables() -> str:
    """These tests share a database, and need no tables of their own."""
    return ""
