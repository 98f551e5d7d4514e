"""Find the outboxes that a consumer's workers would refuse, for ``consumer doctor``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from consumer.handlers import Consumer
from consumer.ledger.feeds import refused_topics, topics_of
from consumer.ledger.owners import find_refused
from consumer.settings import ConsumerSettings
from outbox.diagnostics.judge.consumer_problems import refused_outbox
from outbox.doctor import Finding, connect, ok, warning
from outbox.transport import Router


def check_feeds(router: Router, consumer: Consumer, settings: ConsumerSettings) -> Iterator[Finding]:
    """Report an owner that is refused in this Redis, or else one that a running worker refuses in its own."""
    with closing(connect(settings, "consumer doctor")) as connection:
        refused = find_refused(connection, router, consumer.name, settings.schema_name)
        elsewhere = refused_topics(connection, settings.schema_name).get(consumer.name)
    if topics := [topic for topic in topics_of(refused) if topic in consumer.topics]:
        yield refused_outbox(consumer.name, topics)
    elif elsewhere:  # an error would block the deployment of the right settings
        problem = refused_outbox(consumer.name, elsewhere)
        yield warning("outbox-refused", f"with another worker's Redis, {problem.what}", problem.do)
    else:
        yield ok("outbox-refused", "no topic is published by an outbox other than the one that fed it before")
