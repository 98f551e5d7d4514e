"""A seeded slice of the combinations, in which every value occurs."""

import tempfile
from pathlib import Path

import pytest

from tests.proof.combinations import cover, scenario
from tests.proof.combinations.servers import Servers

pytestmark = pytest.mark.long


@pytest.mark.parametrize("case", cover.seeded_slice(1), ids=str)
def test_application_works(case):
    with Servers() as servers, tempfile.TemporaryDirectory() as folder:  # PgBouncer's user cannot enter tmp_path
        assert scenario.run(case, servers, Path(folder)) == [], Path(folder, "log").read_text()


def test_cover_has_every_valid_pair():
    cases = cover.full_cover()
    assert all(map(cover.is_valid, cases))
    assert set().union(*map(cover.pairs_of, cases)) == set().union(*map(cover.pairs_of, cover.every_case()))
