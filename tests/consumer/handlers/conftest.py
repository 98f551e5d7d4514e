import pytest


@pytest.fixture
def shared_tables() -> str:
    return ""
