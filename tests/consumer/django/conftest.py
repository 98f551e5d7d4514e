import pytest

from tests.support.django_project import DjangoProject


@pytest.fixture
def project(tmp_path, empty_database_url, redis_url, prefix):
    with DjangoProject(tmp_path, empty_database_url, redis_url, prefix) as project:
        yield project
