import pytest

from tests.support.django_project import DjangoProject


@pytest.fixture
def project(tmp_path, database_url, redis_url, prefix):
    """Its database has our tables already, unless the test sets `database_template` to the empty ``template0``."""
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        yield project
