"""A consumer without ``database`` is refused if Django's ORM would write to its database, apart from the event."""

import pytest
from django.db import connections

from consumer import Consumer
from consumer.operations.doctor import examine
from consumer.settings import ConsumerSettings
from outbox.errors import SettingsError
from tests.consumer.processing.application import processor
from tests.support.copies import copying
from tests.support.probing import refusing_port

pytestmark = pytest.mark.usefixtures("django_settings")


@pytest.fixture
def django_settings(bank, monkeypatch):
    """Configure Django with the bank as its default database. Unlike `django_database_url`, this migrates nothing."""
    import django
    from django.conf import settings
    from django.utils.functional import empty

    monkeypatch.setenv("DATABASE_URL", bank.url)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "examples.django.settings")
    django.setup()
    monkeypatch.setitem(connections.settings["default"], "NAME", bank.connection.info.dbname)
    yield
    connections.close_all()
    settings._wrapped = empty


def handling(**options):
    consumer = Consumer("bank", topics=["bank"], **options)
    consumer.on("e")(lambda event: None)
    return consumer


def working(register):
    consumer = Consumer("bank", queues=["bank"])
    register(consumer)
    return consumer


def task():
    pass


def start(bank, consumer):
    processor(bank, consumer).check_database()


def set_alias(monkeypatch, alias, **changes):
    monkeypatch.setitem(connections.settings, alias, connections.settings["default"] | changes)


@pytest.mark.parametrize(
    "consumer",
    [handling(), working(lambda consumer: consumer.job("e")(lambda job, session: None))],
    ids=["handler", "job with a session"],
)
def test_refusal_names_the_remedy(bank, consumer):
    with pytest.raises(SettingsError, match=r'database="default".*transaction=False'):
        start(bank, consumer)


def test_refusal_names_the_alias_of_the_consumers_database(bank, monkeypatch):
    set_alias(monkeypatch, "ledger")
    set_alias(monkeypatch, "default", NAME="missing")
    with pytest.raises(SettingsError, match='database="ledger"'):
        start(bank, handling())


@pytest.mark.parametrize(
    "changes",
    [
        {"NAME": "postgres"},
        {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {}},
        {"ENGINE": "django.db.backends.dummy"},
        {"ENGINE": "not.installed"},
        {"NAME": "missing"},
    ],
    ids=["another database", "SQLite", "no database", "no driver", "missing database"],
)
def test_django_elsewhere_is_accepted(bank, monkeypatch, changes):
    with monkeypatch.context() as patch:
        set_alias(patch, "default", **changes)
        start(bank, handling())


def test_unreachable_alias_is_accepted(bank, monkeypatch):
    with monkeypatch.context() as patch:
        set_alias(patch, "default", HOST="127.0.0.1", PORT=refusing_port())
        start(bank, handling())


@pytest.mark.parametrize(
    "create",
    [
        lambda bank: working(lambda consumer: consumer.task(task)),
        lambda bank: working(lambda consumer: consumer.job("e")(lambda job: None)),
        lambda bank: copying(),
        lambda bank: handling(database="default"),
        lambda bank: handling(database=bank.engine()),
    ],
    ids=["task", "job without a session", "kept copy", "alias", "engine"],
)
def test_consumer_that_cannot_lose_atomicity_in_silence_is_accepted(bank, create):
    start(bank, create(bank))


@pytest.mark.long
@pytest.mark.parametrize(("database", "expected"), [(None, ["database-missing"]), ("default", [])])
def test_doctor_lists_the_refusal(bank, redis_url, prefix, database, expected):
    settings = ConsumerSettings(database_url=bank.url, redis_url=redis_url, key_prefix=prefix)
    findings = examine(handling(database=database), settings)
    assert [each.code for each in findings if 'database="default"' in each.what] == expected
