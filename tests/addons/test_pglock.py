"""django-pglock, whose advisory locks belong to the session unless ``xact`` is set."""

import pytest

from tests.support.django_project import DjangoProject

pytestmark = pytest.mark.long

HANDLERS = """
    from contextlib import suppress
    import pglock, psycopg, sqlalchemy
    from consumer import Consumer
    from consumer.processing.processor import Processor
    from tests.support.bank import delivery

    def is_free():
        with psycopg.connect({url!r}) as other:
            return other.execute("SELECT pg_try_advisory_xact_lock(7)").fetchone()[0]

    def deposit(event):
        with pglock.advisory(7), transaction.atomic():
            pass
        show(is_free())

    def fail_in_a_block(event):
        with suppress(KeyError), transaction.atomic(), pglock.advisory(7, timeout=5):
            raise KeyError

    engine = sqlalchemy.create_engine(sqlalchemy.make_url({url!r}).set(drivername="postgresql+psycopg"))
    app = Consumer("bank", topics=["bank"], database="default")
    app.on("deposit")(deposit)
    app.on("fail")(fail_in_a_block)
    processor = Processor(app, engine)
    assert processor.process([delivery("deposit"), delivery("fail")]) == ["applied"] * 2
    show(is_free())
    processor.close()
"""


def test_lock_ends_with_the_events_transaction(tmp_path, database_url, redis_url, prefix):
    with DjangoProject(tmp_path, database_url, redis_url, prefix) as project:
        project.configure('INSTALLED_APPS = ["pgactivity", "pglock", "shop"]; del TASKS')
        shown = project.shell(HANDLERS.format(url=database_url))
    assert shown == [[False], [True]]
