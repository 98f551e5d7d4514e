"""The orders example's own tests, which pytest collects here."""

import pytest

from examples.orders.test_conversation import *  # noqa: F403  # the tests and their fixtures

pytestmark = pytest.mark.long
