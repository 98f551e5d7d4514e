"""A consumer of versioned events, which 0.4.0 and the current code can both run.

An event's handler fails until the turn in its payload. ``TURN`` is the current turn. ``ACROSS_TYPES`` is ``yes``
for versions that the types share, ``no`` for separate versions, and unset for 0.4.0. With shared versions, one type has
a batch handler, so that both kinds of handler meet every stored state.
"""

import os

from sqlalchemy import text

from consumer import Consumer, Order, Retry

TOPIC = "accounts"
LATEST_TYPES = ("updated", "deleted")
NEXT_TYPE = "moved"

ledger = Consumer("ledger", topics=[TOPIC], start="earliest", retry=Retry(first_seconds=3600, longest_seconds=3600))


@ledger.on(NEXT_TYPE, order=Order.NEXT)
def record_effect(event, session):
    if event.payload["turn"] > int(os.environ["TURN"]):
        raise RuntimeError("not yet")
    session.execute(
        text("INSERT INTO public.effects (event_id, type, key, version) VALUES (:id, :type, :key, :version)"),
        {"id": event.id, "type": event.type, "key": event.key, "version": event.version},
    )


def record_effects(events, session):
    for event in events:
        record_effect(event, session)


for event_type in LATEST_TYPES:
    match os.environ.get("ACROSS_TYPES"):
        case "yes" if event_type == LATEST_TYPES[0]:
            ledger.on(event_type, order=Order.LATEST, across_types=True)(record_effect)
        case "yes":
            ledger.on_batch(event_type, order=Order.LATEST, across_types=True)(record_effects)
        case "no":
            ledger.on(event_type, order=Order.LATEST, across_types=False)(record_effect)
        case _:  # the previous release lacks the option
            ledger.on(event_type, order=Order.LATEST)(record_effect)
