"""The pure parts of a resync."""

import uuid

import msgspec
import pytest

from consumer.copies import phases
from consumer.copies.listed import ListedKeys
from consumer.copies.phases import Phase, Resync
from consumer.ledger.bound_values import as_parameters, bound
from outbox.transport.copies import Differences
from outbox.transport.redis.outboxes import Recording

NEW = Resync(uuid.UUID(int=1), "command", Recording("product", ["id"], [], 1, 0, 0), "key")
BEGUN = phases.begun(NEW, floor=5, total=2, pending_from=0, identity="catalog")


def test_transitions_pass_through_each_phase():
    sweeping = phases.compared(BEGUN, 2, 2)
    assert [each.phase for each in (NEW, BEGUN, sweeping, phases.finished(sweeping, 1))] == list(Phase)


def test_restart_keeps_only_the_corrections():
    found = {kind: ["1"] for kind in ("missing", "kept", "undone", "rejected")}
    again = phases.restarted(phases.counted(phases.compared(BEGUN, 2, 2), found), 5)
    assert (again.phase, again.listed, again.differences) == (Phase.REQUESTED, 0, Differences(missing=1))


def test_page_without_an_identity_does_not_erase_the_known_one():
    assert phases.begun(BEGUN, floor=6, total=2, pending_from=0, identity="").identity == "catalog"


@pytest.mark.parametrize(("wait", "is_stalled"), [("silence", False), ("refusal", True)])
def test_new_scan_ends_a_stall_by_its_code_and_not_its_words(wait, is_stalled):
    stalled = phases.waiting(BEGUN, wait, "no relay answers")
    assert phases.awaiting_scan(stalled, 5, "reading").is_stalled is is_stalled


def test_sentence_that_an_earlier_release_stored_is_shown():
    stored = msgspec.to_builtins(NEW) | {"delay": "no relay answers"}
    assert msgspec.convert(stored, Resync).delay == "no relay answers"


@pytest.mark.parametrize("count", [0, 1, 1000])
def test_listed_keys_are_told_from_the_others(count):
    keys = list(map(str, range(2 * count)))
    listed = ListedKeys(count)
    listed.add(keys[::2])
    assert (listed.others(keys), listed.count) == (keys[1::2], count)


def test_bound_value_cannot_become_part_of_the_statement():
    value = "'; $2 %s"
    assert as_parameters(f"SELECT {bound(value)}") == ("SELECT $1::text", [value])
    with pytest.raises(ValueError, match="zero byte"):
        bound("a\0b")
