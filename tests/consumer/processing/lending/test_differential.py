"""Random programs have the same effects in a handler that fails once as in a direct call, or fail by name.

Run with ``-rP`` to see the share that fails by name. To repeat one seed, add its range to `SEEDS`.
"""

import sys
from contextlib import closing

import pytest

from tests.consumer.processing.lending.differential import compare
from tests.consumer.processing.lending.differential_sqlalchemy import SqlalchemyApplication
from tests.support import forkserver
from tests.support.paths import ROOT

pytestmark = pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")  # programs misuse failed sessions

SEEDS = [
    pytest.param(range(6, 42), marks=pytest.mark.long, id="some"),
    pytest.param(range(42, 1000), marks=pytest.mark.extended, id="many"),
]


@pytest.mark.long
@pytest.mark.parametrize("seeds", [pytest.param(range(6), id="few"), *SEEDS])
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "psycopg_async", "asyncpg"])
def test_sqlalchemy(bank, driver, seeds):
    with closing(SqlalchemyApplication(bank.url, driver)) as application:
        compare(bank, application, seeds)


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_django(database_url, driver, seeds):
    arguments = [database_url, driver, str(seeds.start), str(seeds.stop)]
    forkserver.run(
        [sys.executable, "-m", "tests.consumer.processing.lending.differential_django", *arguments],
        cwd=ROOT,
        check=True,
    )
