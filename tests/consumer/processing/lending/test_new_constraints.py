"""A migration adds the database's first deferred constraint while the worker's catalog is still current."""

import pytest
from sqlalchemy import text
from sqlalchemy.exc import IntegrityError

from tests.consumer.processing.application import processor
from tests.support import loop_clock
from tests.support.bank import delivery


@pytest.mark.long
def test_only_one_attempt_fails_at_the_real_commit(app, bank):
    def post(event):
        with app.Session() as session:
            session.execute(text("INSERT INTO postings VALUES (:wallet)"), {"wallet": event.payload})
            try:
                session.commit()
            except IntegrityError:
                app.add_note("caught")

    loop_clock.stop("outbox")
    bank.connection.execute("DROP TABLE entries; CREATE TABLE postings (wallet int)")
    consumer = app.consumer()
    consumer.on("posted")(app.adapted(post))
    running = processor(bank, consumer)
    assert running.process([delivery("posted", 1)]) == ["applied"]
    bank.connection.execute("ALTER TABLE postings ADD FOREIGN KEY (wallet) REFERENCES wallets INITIALLY DEFERRED")
    assert running.process([delivery("posted", 99)]) == ["retry"]
    assert running.process([delivery("posted", 98)]) == ["applied"]
    assert bank.notes == ["caught"]
