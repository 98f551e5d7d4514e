"""The reference model for databases that are restored, copied or moved. Each `check_*` method states guarantees."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Commit:
    """The IDs that one transaction recorded. `change` is the new version of `customer`, with `Order.LATEST`."""

    events: list[str]
    customer: str
    change: str


@dataclass(frozen=True, slots=True)
class Results:
    """What a consumer's database shows.

    Attributes:
        projection: The ID of the last change applied to each customer.
        dead_letters: Event IDs and reasons.
        gaps: The state and cause of each gap.
    """

    effects: Counter[str]
    projection: dict[str, str]
    dead_letters: list[tuple[str, str]]
    gaps: set[tuple[str, str]]

    def dead(self, reason: str) -> set[str]:
        return {event for event, found in self.dead_letters if found == reason}

    def has_gap(self, state: str) -> bool:
        return any(found == state for found, _ in self.gaps)


class Jobs:
    """Committed jobs, which have effects outside the database.

    Attributes:
        settled: Jobs that were finished when the system was last idle, so the relay has stored that.
    """

    def __init__(self) -> None:
        self.committed: set[str] = set()
        self.settled: set[str] = set()
        self._started: set[str] = set()
        self._repeatable: set[str] = set()
        self._repeated: list[str] = []

    def run(self, job: str) -> None:
        if job in self._started - self._repeatable:
            self._repeated.append(job)
        self._started.add(job)

    def lose_acknowledgements(self) -> None:
        """If the ledger is also restored, nothing shows that a job which is not settled has run."""
        self._repeatable = self.committed - self.settled

    def settle(self) -> None:
        self.settled, self._repeatable = set(self.committed), set()

    # --- guarantees

    def check_not_repeated(self) -> None:
        assert not self._repeated, f"completed jobs ran again: {self._repeated}"

    def check_all_ran(self) -> None:
        assert self.committed == self._started, f"jobs that never ran: {self.committed - self._started}"


class Losses:
    """Events that the outbox's database lost in failovers.

    Attributes:
        events: Their IDs.
    """

    def __init__(self) -> None:
        self.events: set[str] = set()
        self._customers: dict[str, str] = {}  # by change
        self._newest_changes: dict[str, set[str]] = {}  # by customer, until it has a newer committed change
        self._unnoticed: set[str] = set()
        self._rejected: set[str] = set()  # unread when the relay noticed the loss
        self._due_as_dead_letters: set[str] = set()
        self._untraceable: set[str] = set()  # Redis has lost them too

    def lose(self, commit: Commit) -> None:
        self.events |= {*commit.events, commit.change}
        self._unnoticed |= {*commit.events, commit.change}
        self._customers[commit.change] = commit.customer
        self._newest_changes.setdefault(commit.customer, set()).add(commit.change)

    def supersede(self, customer: str) -> None:
        self._newest_changes.pop(customer, None)

    def notice(self, unread: Collection[str]) -> None:
        """The relay has compared the streams with the new primary."""
        rejected, self._unnoticed = self._unnoticed.intersection(unread), set()
        self._rejected |= rejected
        self._due_as_dead_letters |= rejected

    def lose_dead_letters(self) -> None:
        """A restore can remove the dead letter of an event that can no longer be delivered."""
        self._due_as_dead_letters = set()

    def lose_entries(self) -> None:
        """Redis lost or reverted its streams, which are the only record of the lost events."""
        self._untraceable = set(self.events)
        self._rejected, self._due_as_dead_letters = set(), set()

    def needs_repair(self, found: Results, rows: Mapping[str, str]) -> bool:
        """Return whether an untraceable change hides a committed one, which only ``reconcile --repair`` corrects."""
        return any(found.projection.get(customer) in self._untraceable for customer in self._diverged(found, rows))

    def _diverged(self, found: Results, rows: Mapping[str, str]) -> list[str]:
        return [
            customer
            for customer, change in rows.items()
            if found.projection.get(customer) not in {change, *self._newest_changes.get(customer, ())}
        ]

    # --- guarantees

    def check_effects(self, found: Results) -> None:
        applied = self._rejected & found.effects.keys()
        assert not applied, f"events were applied after the relay had noticed their loss: {applied}"
        false = (found.dead("lost") | found.dead("lost_applied")) - self.events
        assert not false, f"committed events reported as lost: {false}"

    def check_projection(self, found: Results, rows: Mapping[str, str]) -> None:
        """The projection equals the business rows. An applied lost change remains only until the next commit."""
        for customer in self._diverged(found, rows):
            projected = found.projection.get(customer)
            raise AssertionError(
                f"the projection of {customer} has the {'lost' if projected in self.events else 'outdated'} change "
                f"{projected}, and its business row has {rows[customer]}"
            )

    def check_reported(self, found: Results, problems: Sequence[tuple[str, str]]) -> None:
        """Lost events are dead letters, and `outbox status` names the keys of those that were applied."""
        applied = (self.events - self._untraceable) & found.effects.keys()
        silent = (self._due_as_dead_letters - found.dead("lost")) | (applied - found.dead("lost_applied"))
        assert not silent, f"lost events without a dead letter: {silent}"
        for customer in {self._customers[event] for event in applied & self._customers.keys()}:
            assert any(customer in text for _, text in problems), f"status does not name {customer}: {problems}"


class LateConsumer:
    """A consumer that first started after the events `skipped` were trimmed. Its database is never restored."""

    def __init__(self, skipped: set[str]) -> None:
        self.skipped = skipped
        self.is_dismissed = False

    # --- guarantees

    def check_effects(self, found: Results) -> None:
        applied = self.skipped & found.effects.keys()
        assert not applied, f"the late consumer applied events that precede its start: {applied}"
        assert not (self.is_dismissed and found.has_gap("skipped")), "a dismissed gap has returned"

    def check_complete(self, found: Results, events: set[str]) -> None:
        missing = events - self.skipped - found.effects.keys()
        assert not missing, f"events lost by the late consumer: {missing}"
        assert not found.has_gap("expired"), "the late consumer reports a loss, but has lost nothing"


class Restores:
    """Committed events and jobs, and the results and alarms that they permit.

    Attributes:
        events: Committed events that must all have an effect.
        changes: Committed versions, which may be dropped in favor of a newer one.
        consumer_disruptions: Restores and copies of the consumers' database so far.
        is_consumer_disrupted: One has occurred since the system was last idle.
        is_outbox_disrupted: The same for moves and failovers of the outbox.
        has_run_copy: A worker has started on a copy. The report of that expires in real time.
    """

    def __init__(self) -> None:
        self.events: set[str] = set()
        self.changes: set[str] = set()
        self.jobs, self.losses = Jobs(), Losses()
        self.late: LateConsumer | None = None
        self.consumer_disruptions = 0
        self.is_consumer_disrupted = self.is_outbox_disrupted = self.has_run_copy = False
        self._aged: set[str] = set()  # past the outbox's retention
        self._awaited: set[str] = set()  # aged while a gap was open for them
        self._reverted: set[str] = set()  # missing from the consumers' database after a disruption
        self._dismissed: set[str] = set()  # reported as expired

    @property
    def committed(self) -> set[str]:
        return self.events | self.changes | self.jobs.committed

    def commit(self, commit: Commit) -> None:
        self.events.update(commit.events)
        self.changes.add(commit.change)
        self.losses.supersede(commit.customer)

    def disrupt_consumer(self, effects: Collection[str]) -> None:
        """The consumers' database was restored, or a copy may have taken its events. It now has `effects`."""
        self.consumer_disruptions += 1
        self.is_consumer_disrupted = True
        self._reverted |= self.committed.difference(effects)
        self._awaited = set()
        self.losses.lose_dead_letters()

    def disrupt_outbox(self) -> None:
        """The outbox failed over or was moved, so the relay trusts only the acknowledgements that it has stored."""
        self.is_outbox_disrupted = True
        self.jobs.lose_acknowledgements()

    def age(self, *, during_backfill: bool) -> None:
        """Every event reaches the retention age."""
        if during_backfill:
            self._awaited |= self._reverted - self._aged
        self._aged = self.committed

    def settle(self, found: Results) -> None:
        """The system is idle, and an operator has dismissed any expired gaps."""
        self._dismissed = self._unrecoverable() - found.effects.keys()
        self._reverted, self._awaited = set(), set()
        self.is_consumer_disrupted = self.is_outbox_disrupted = False
        self.jobs.settle()

    def projectable(self, found: Results, rows: Mapping[str, str]) -> dict[str, str]:
        """Return the business rows, except those whose last change expired before a backfill or repair needed it."""
        return {
            customer: change
            for customer, change in rows.items()
            if change not in self._unrecoverable()
            and not (change in self._aged and self.losses.needs_repair(found, {customer: change}))
        }

    def _unrecoverable(self) -> set[str]:
        return self._dismissed | (self._reverted & self._aged) - self._awaited

    # --- guarantees

    def check_effects(self, own: Results, late: Results | None) -> None:
        """Check the invariants that hold during any fault."""
        for found in filter(None, (own, late)):
            unexpected = found.effects.keys() - self.committed - self.losses.events
            assert not unexpected, f"effects of events that production has not committed: {unexpected}"
            twice = [event for event, times in found.effects.items() if times > 1]
            assert not twice, f"applied twice: {twice}"
        self.jobs.check_not_repeated()
        self.losses.check_effects(own)
        if self.late and late:
            self.late.check_effects(late)

    def check_no_false_refusal(self, own: Results, refusals: Mapping[str, BaseException]) -> None:
        """Unless its database was disrupted, no process is refused and no gap claims a restore."""
        for name, error in refusals.items():
            is_disrupted = self.is_outbox_disrupted if name == "relay" else self.is_consumer_disrupted
            assert is_disrupted, f"{name} was refused although nothing was lost: {error}"
        restored = {state for state, cause in own.gaps if cause == "restored"}
        assert self.is_consumer_disrupted or not restored, f"gaps although nothing was lost: {restored}"

    def check_complete(self, own: Results, late: Results | None) -> None:
        """Once the system is idle, every event is applied and every job is applied or reported once.

        The only exception is a restore that reaches back beyond retention, which must be reported.
        """
        self.check_effects(own, late)
        self.jobs.check_all_ran()
        dead = [event for event, _ in own.dead_letters]
        assert len(dead) == len(set(dead)), f"dead-lettered twice: {own.dead_letters}"
        misreported = (set(dead) & own.effects.keys()) ^ own.dead("lost_applied")
        unexpected = (set(dead) - self.losses.events - self.jobs.committed) | misreported
        assert not unexpected, f"dead letters of {unexpected}: {own.dead_letters}"
        missing = (self.events | self.jobs.committed) - own.effects.keys() - set(dead)
        unrecoverable = self._unrecoverable()
        assert missing <= unrecoverable, f"events lost: {missing - unrecoverable}"
        assert missing <= self._dismissed or own.has_gap("expired"), f"expired without a report: {missing}"
        if self.late and late:
            self.late.check_complete(late, self.events)

    def check_alarms(self, own: Results, late: Results | None, problems: Sequence[tuple[str, str]]) -> None:
        """Once the system is idle, every gap and every problem in `outbox status` (code and text) has a cause."""
        may_expire = self.is_consumer_disrupted and self._aged
        assert not own.gaps or (may_expire and own.gaps == {("expired", "restored")}), f"false gaps: {own.gaps}"
        results = list(filter(None, (own, late)))
        causes = {
            "consumer-gap": any(found.gaps for found in results),
            "database-copy": self.has_run_copy,
            "dead-letters": bool(own.dead("restored")),
            "events-lost": any(found.dead("lost") or found.dead("lost_applied") for found in results),
        }
        false = [(code, text) for code, text in problems if not causes.get(code)]
        assert not false, f"false alarms: {false}"
        self.losses.check_reported(own, problems)
