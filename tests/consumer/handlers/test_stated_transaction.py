"""With ``database``, a handler that takes only the job must state whether it has a transaction."""

from datetime import timedelta

import pytest

from consumer import Consumer
from outbox.errors import SettingsError


@pytest.mark.parametrize("type", ["send", "*"])
def test_unstated_transaction_is_refused_with_both_remedies(type):
    consumer = Consumer("mail", queues=["mail"], database="default")
    with pytest.raises(SettingsError, match=r"takes only the job.*transaction=True.*transaction=False"):
        consumer.job(type)(lambda job: None)
    assert consumer.handler(type) is None


@pytest.mark.parametrize("database", ["default", None])
def test_other_forms_keep_their_defaults(database):
    consumer = Consumer("mail", queues=["mail"], database=database)
    consumer.job("with", transaction=True)(lambda job: None)
    consumer.job("without", transaction=False)(lambda job: None)
    consumer.job("session")(lambda job, session: None)
    consumer.task(type="task")(lambda: None)
    consumer.periodic(type="periodic", every=timedelta(days=1))(lambda job: None)
    actual = [consumer.handler(type).transactional for type in ("with", "without", "session", "task", "periodic")]
    assert actual == [True, False, True, bool(database), bool(database)]


def test_job_without_a_database_needs_no_statement():
    consumer = Consumer("mail", queues=["mail"])
    consumer.job("send")(lambda job: None)
    assert not consumer.handler("send").transactional
