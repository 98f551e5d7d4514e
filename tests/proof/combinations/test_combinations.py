"""A seeded slice of the combinations, in which every value occurs."""

import tempfile
from itertools import product
from pathlib import Path

import pytest

from tests.proof.combinations import cover, scenario
from tests.proof.combinations.servers import Servers

pytestmark = pytest.mark.long

SLICE = cover.seeded_slice(65)  # this seed has few of the disturbances that take long


@pytest.mark.parametrize("case", SLICE, ids=str)
def test_application_works(case):
    with Servers() as servers, tempfile.TemporaryDirectory() as folder:  # PgBouncer's user cannot enter tmp_path
        assert scenario.run(case, servers, Path(folder)) == [], Path(folder, "log").read_text()


def test_cover_has_every_valid_pair():
    cases = cover.full_cover()
    assert all(map(cover.is_valid, cases))
    valid = {pair for case in product(*cover.DIMENSIONS) if cover.is_valid(case) for pair in cover.pairs_of(case)}
    assert set().union(*map(cover.pairs_of, cases)) == valid


def test_slice_has_every_value_in_few_cases():
    assert all(map(cover.is_valid, SLICE))
    assert set().union(*SLICE) == set().union(*cover.DIMENSIONS)
    assert len(SLICE) <= 10
