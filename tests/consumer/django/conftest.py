import pytest
from psycopg.conninfo import conninfo_to_dict

from pytest_outbox import new_database
from tests.support.django_project import DjangoProject


@pytest.fixture(scope="session")
def django_template(tmp_path_factory, postgres_url, partitioned_template, redis_url):
    """The name of a template database on which ``manage.py migrate`` has run."""
    with new_database(postgres_url, template=partitioned_template) as url:
        with DjangoProject(tmp_path_factory.mktemp("template"), url, redis_url, "") as project:
            project.manage("migrate")
            project.sql("DROP TABLE effects")  # each project creates it
        yield conninfo_to_dict(url)["dbname"]


@pytest.fixture
def project(tmp_path, database_url, redis_url, prefix):
    """Its database has the outbox and consumer tables, but needs ``migrate`` for those of the Django app.

    To change that, set `database_template` to `django_template`, or to ``template0`` for an empty database.
    """
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        yield project
