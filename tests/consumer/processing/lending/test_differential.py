"""Random programs have the same effects in a handler that fails once as in a direct call, or fail by name.

Run with ``-rP`` to see the share that fails by name. To repeat one seed, add its range to the result of `cases`.
"""

import sys
from contextlib import closing

import pytest

from tests.consumer.processing.lending.differential import compare
from tests.consumer.processing.lending.differential_sqlalchemy import SqlalchemyApplication
from tests.support import forkserver
from tests.support.paths import ROOT

pytestmark = pytest.mark.filterwarnings("ignore::sqlalchemy.exc.SAWarning")  # programs misuse failed sessions

SEEDS_PER_DRIVER = 18


def cases(*drivers):
    """In CI, each driver runs other programs. The extended cases run all programs on each."""
    found = []
    for number, driver in enumerate(drivers):
        own = range(number * SEEDS_PER_DRIVER, (number + 1) * SEEDS_PER_DRIVER)
        found.append(pytest.param(driver, own, marks=pytest.mark.long, id=f"{driver}-some"))
        found.append(pytest.param(driver, range(1000), marks=pytest.mark.extended, id=f"{driver}-many"))
    return pytest.mark.parametrize(("driver", "seeds"), found)


@cases("psycopg", "psycopg2", "psycopg_async", "asyncpg")
def test_sqlalchemy(bank, driver, seeds):
    with closing(SqlalchemyApplication(bank.url, driver)) as application:
        compare(bank, application, seeds)


@cases("psycopg", "psycopg2")
def test_django(database_url, driver, seeds):
    arguments = [database_url, driver, str(seeds.start), str(seeds.stop)]
    forkserver.run(
        [sys.executable, "-m", "tests.consumer.processing.lending.differential_django", *arguments],
        cwd=ROOT,
        check=True,
    )
