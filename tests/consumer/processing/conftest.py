from collections.abc import Iterator

import pytest

from tests.support.bank import Bank


@pytest.fixture
def bank(database_url: str) -> Iterator[Bank]:
    with Bank(database_url) as created:
        yield created
