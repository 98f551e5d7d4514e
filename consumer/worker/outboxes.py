"""Find the outboxes that publish to a worker's topics, and keep its subscription up to date.

The registry in Redis announces named outboxes, and ``consumer_outboxes`` remembers them. The streams of the unnamed
outbox are always read.

Invariants:

* The consumer's starting point in an outbox is stored before the outbox is, and both before the first read.
* Only a retirement ends an outbox's hold on the ledger. An outbox that Redis no longer knows may return and republish.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from consumer.ledger.outboxes import KnownOutbox, KnownOutboxes
from consumer.worker.context import WorkerContext
from consumer.worker.restores.gaps import record_start
from consumer.worker.subscription import Subscription
from outbox import clock
from outbox.errors import NodeUnavailable, StreamUnusable, TransportError
from outbox.loggers import Logger
from outbox.scheduler import Timer
from outbox.telemetry.repeats import Throttle
from outbox.transport import StreamInfo
from outbox.transport.redis.outboxes import Recording, Registration
from outbox.transport.reports import AbsentOutbox

_log = Logger("consumer.worker")

#: Interval between reads of the registry, which bounds the delay of an outbox's first event on a topic.
POLL_SECONDS = 2.0
RESTING_POLL_SECONDS = 5.0
#: Interval between reads of the table, which other workers and restores change.
_LOAD_SECONDS = 60.0
#: An outbox is absent once its relays have shown no sign for this long. They register every 5 seconds.
_ABSENT_SECONDS = 60.0
_REMIND_SECONDS = 3600.0

_Key = tuple[str, str]  # topic and outbox name


class OutboxTracker:
    """Owns a worker's knowledge of outboxes.

    Args:
        on_change: Called after the subscription's streams have changed.

    Attributes:
        recordings: By topic and outbox, the recorded tables that the registry last described. Only outboxes that the
            worker reads are included, so a snapshot of theirs precedes no event that it could miss.
    """

    def __init__(self, context: WorkerContext, subscription: Subscription, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._context = context
        self._consumer = context.consumer
        self._gateway = context.gateway
        self._subscription = subscription
        self._registry = context.transport.outboxes
        self._queries = KnownOutboxes(context.consumer.name, context.settings.schema_name)
        self._known: dict[_Key, KnownOutbox] = {}
        self._retiring: set[_Key] = set()  # retired according to the registry
        self._signs: dict[_Key, tuple[int | None, float]] = {}  # the latest sign of a relay, and when it was first seen
        self._absent: set[_Key] = set()
        self.recordings: dict[str, dict[str, Recording]] = {}
        self._load_timer = Timer()
        self._absence_log = Throttle(_REMIND_SECONDS)
        self._denial_log = Throttle()

    def absent(self) -> list[AbsentOutbox]:
        """Return the outboxes that have disappeared without being retired."""
        return [AbsentOutbox(topic, name or None) for topic, name in sorted(self._absent)]

    def reset(self) -> None:
        """Call after an outage. The database may have been restored, and relays could not reach Redis either."""
        self._load_timer.trigger()
        for topic in self._consumer.topics:
            self._restart_watch(topic)

    def discover(self) -> None:
        """Read the registry, and subscribe to new outboxes.

        Raises:
            TransportError, DatabaseUnavailable: A server failed.
        """
        if self._load_timer.is_due():
            self._load()
        for topic, listing in self._registry.listings(self._consumer.topics).items():
            if isinstance(listing, NodeUnavailable):  # relays cannot register either
                self._restart_watch(topic)
            elif isinstance(listing, TransportError):
                self._log_unreadable(topic, listing)
            else:
                self._update(topic, listing.registrations)
                read = {"", *(outbox.name for outbox in self._active(topic))}
                self.recordings[topic] = {name: each for name, each in listing.recordings.items() if name in read}
        self._subscribe()

    def retired(self, topic: str) -> set[str]:
        """Return the names of a topic's retired outboxes."""
        known = [key for key, outbox in self._known.items() if outbox.retired]
        return {name for its_topic, name in (*known, *self._retiring) if its_topic == topic}

    def drop_retired(self) -> None:
        """Stop reading the retired outboxes. Call after the checkpoints were verified.

        One with a pending gap stays, because its relay must be started again to serve the backfill.
        """
        named = [each for key, each in self._known.items() if key in self._retiring and each.name]
        retiring = [each for each in named if not each.retired]
        if not retiring:
            return
        gaps = self._gateway.query(self._gateway.ledger.gaps.all)
        pending = {gap.stream for gap in gaps if gap.state == "pending"}
        for outbox in retiring:
            if not self._subscription.metadata(pending.intersection(outbox.streams)):  # unused lanes have none
                self._retire(outbox)
        self._subscribe()

    def retention_needs(self, topic: str) -> StreamInfo:
        """Combine the metadata of a topic's outboxes: the longest periods, and the oldest event if all report one.

        Raises:
            SettingsError: Ledger retention is too short for the unnamed outbox.
        """
        lanes = self._unnamed_metadata(topic)
        for outbox in self._active(topic):
            if outbox.name:
                lanes += self._subscription.metadata(outbox.streams) or [StreamInfo(None)]
        if not lanes:  # no outbox has published yet, or all are retired
            is_retired = any(outbox.topic == topic for outbox in self._known.values())
            return StreamInfo(None, oldest=int(time.time()) if is_retired else None)
        bounds = [info.oldest for info in lanes if info.oldest is not None]
        return StreamInfo(
            None,
            max(info.keep_seconds or 0 for info in lanes),
            min(bounds) if len(bounds) == len(lanes) else None,
            max(info.stays_seconds or 0 for info in lanes),
        )

    def _unnamed_metadata(self, topic: str) -> list[StreamInfo]:
        """Return the unnamed outbox's metadata. It has no registry entry, so only the metadata shows that it exists."""
        found = KnownOutbox(topic, "", self._context.settings.lanes.get(topic, 1))
        lanes = self._subscription.metadata(found.streams)
        known = self._known.get((topic, ""))
        for info in lanes:
            self._subscription.check_retention(info)
        if any(info.keep_seconds is not None for info in lanes):
            if known != found:
                self._save(found)
            self._forget_signs((topic, ""))
        elif known and not known.retired and not lanes:
            if (topic, "") in self._retiring:
                self._retire(known)
                return []
            if len(list(self._active(topic))) > 1:  # a topic's only outbox reports its own state
                self._check_presence((topic, ""), None)
            return [StreamInfo(None)]
        return lanes

    def _load(self) -> None:
        stored = {(each.topic, each.name): each for each in self._gateway.query(self._queries.all)}
        for key, outbox in self._known.items():
            if key not in stored:  # lost in a restore, so even a retired outbox may have to serve a backfill
                stored[key] = replace(outbox, retired=False)
                self._gateway.query(self._queries.save, stored[key])
        self._known |= {key: outbox for key, outbox in stored.items() if outbox.topic in self._consumer.topics}
        self._load_timer.reset(_LOAD_SECONDS)

    def _update(self, topic: str, entries: Mapping[str, Registration]) -> None:
        retired = {name for name, entry in entries.items() if entry.registered_at is None}
        self._retiring = {key for key in self._retiring if key[0] != topic} | {(topic, name) for name in retired}
        for name, entry in entries.items():
            known = self._known.get((topic, name))
            if name and known is None:
                self._add(KnownOutbox(topic, name, entry.lanes), is_retired=name in retired)
            elif name and known and name not in retired and (known.retired or known.lanes != entry.lanes):
                self._save(replace(known, lanes=entry.lanes, retired=False))
        for outbox in self._active(topic):
            if outbox.name and outbox.name not in retired:
                registered_at = entries[outbox.name].registered_at if outbox.name in entries else None
                self._check_presence((topic, outbox.name), registered_at)

    def _add(self, outbox: KnownOutbox, *, is_retired: bool) -> None:
        # First, because a worker that starts at the same time stores the outbox before it registers the topic.
        outbox = replace(outbox, joined=not self._gateway.query(self._gateway.ledger.gaps.new_topics, [outbox.topic]))
        self._load()
        if (outbox.topic, outbox.name) in self._known:  # another worker was first
            return
        if is_retired:
            # The backup of a restored database may predate the outbox. Its gap is found only in subscribed streams.
            self._save(replace(outbox, retired=not self._has_group(outbox)))
            return
        self._context.transport.open(self._consumer.name, outbox.streams)
        with self._gateway.autocommit() as connection:
            record_start(self._context, connection, outbox.streams)
        self._save(outbox)
        _log.info(
            "consumer %s has found outbox %s on topic %s",
            self._consumer.name,
            outbox.name,
            outbox.topic,
            extra={"action": "outbox_found", "outbox": outbox.name, "topic": outbox.topic},
        )

    def _has_group(self, outbox: KnownOutbox) -> bool:
        try:
            groups = self._context.transport.inspect(outbox.streams[0]).groups
        except StreamUnusable:
            return True
        return any(group.name == self._consumer.name for group in groups)

    def _retire(self, outbox: KnownOutbox) -> None:
        self._save(replace(outbox, retired=True))
        self._forget_signs((outbox.topic, outbox.name))
        _log.info(
            "outbox %s of topic %s was retired",
            outbox.name or "(unnamed)",
            outbox.topic,
            extra={"action": "outbox_retired", "outbox": outbox.name, "topic": outbox.topic},
        )

    def _save(self, outbox: KnownOutbox) -> None:
        self._gateway.query(self._queries.save, outbox)
        self._known[outbox.topic, outbox.name] = outbox

    def _active(self, topic: str) -> Iterator[KnownOutbox]:
        return (outbox for outbox in self._known.values() if outbox.topic == topic and not outbox.retired)

    def _subscribe(self) -> None:
        named = [each for topic in self._consumer.topics for each in self._active(topic) if each.name]
        if self._subscription.set_outboxes(named):
            self._on_change()

    def _check_presence(self, key: _Key, sign: int | None) -> None:
        """Report an outbox as absent if its relays have shown no new sign for `_ABSENT_SECONDS`.

        Args:
            sign: When a relay last registered the outbox, or None if Redis has no record of that.
        """
        if key not in self._signs or (sign is not None and sign != self._signs[key][0]):
            self._forget_signs(key)
            self._signs[key] = sign, clock.monotonic()
        elif clock.monotonic() - self._signs[key][1] >= _ABSENT_SECONDS:
            self._absent.add(key)
            if self._absence_log.allows(key):
                absent = AbsentOutbox(key[0], key[1] or None)
                extra = {"action": "outbox_absent", "outbox": key[1], "topic": key[0]}
                _log.warning("%s. %s", absent.problem(self._consumer.name), absent.remedy, extra=extra)

    def _restart_watch(self, topic: str) -> None:
        self._signs = {key: sign for key, sign in self._signs.items() if key[0] != topic or key in self._absent}

    def _forget_signs(self, key: _Key) -> None:
        self._signs.pop(key, None)
        self._absent.discard(key)
        self._absence_log.retain(self._absent)

    def _log_unreadable(self, topic: str, error: TransportError) -> None:
        if error.code in ("NOPERM", "WRONGTYPE") and self._denial_log.allows():
            _log.warning(
                "cannot read the named outboxes of topic %s: %s. Apply the output of `outbox acl` again",
                topic,
                error,
                extra={"action": "outboxes_denied", "topic": topic},
            )
