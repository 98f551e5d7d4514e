import pytest

from tests.support.django_project import DjangoProject


@pytest.fixture
def project(tmp_path, database_url, redis_url, prefix):
    """Its database has the outbox and consumer tables, but needs ``migrate`` for those of the Django app.

    For an empty database, set `database_template` to ``template0``.
    """
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        yield project
