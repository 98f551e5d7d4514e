"""Deferred hooks find the state that they would have found at their commits."""

from collections import defaultdict, deque
from copy import deepcopy
from types import SimpleNamespace

import pytest

from consumer.processing.lending.hook_state import AttributeHistory

#: How to create a container, and how to add a number to it.
CONTAINERS = {
    "list": (list, list.append),
    "deque": (deque, deque.append),
    "set": (set, set.add),
    "dict": (dict, lambda work, number: work.update({number: "a"})),
    "nested": (lambda: defaultdict(list), lambda work, number: work["a"].append(number)),
}
HOOKS = {
    "keeps": lambda target: None,
    "clears": lambda target: target.work.clear(),
    "replaces": lambda target: setattr(target, "work", None),
    "deletes": lambda target: delattr(target, "work"),
}


def run(container, hook, *, defer):
    """Commit three times, add more work, and return what each hook saw and what remains."""
    create, add = CONTAINERS[container]
    target, seen, deferred = SimpleNamespace(), [], []
    history = AttributeHistory(target, lambda name: True)

    def call_hook():
        seen.append(deepcopy(target.work))
        HOOKS[hook](target)

    for number in range(4):
        if getattr(target, "work", None) is None:
            target.work = create()
        add(target.work, number)
        if number < 3 and defer:
            deferred += [history.record(), call_hook]
        elif number < 3:
            call_hook()
    for call in deferred:
        call()
    history.finish()
    return seen, target.work


@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("container", CONTAINERS)
def test_hooks_see_what_immediate_ones_would(container, hook):
    assert run(container, hook, defer=True) == run(container, hook, defer=False)


def test_assignments_and_removals_are_replayed_for_tracked_attributes():
    target = SimpleNamespace(tenant="a", work=[1, 2], other=1)
    history = AttributeHistory(target, lambda name: name != "other")
    first = history.record()
    target.other, target.work[:] = 2, [3]
    del target.tenant
    second = history.record()
    target.tenant = "b"
    first()
    assert vars(target) == {"tenant": "a", "work": [1, 2], "other": 2}
    second()
    assert vars(target) == {"work": [3], "other": 2}
    history.finish()
    assert target.tenant == "b"


def test_a_skipped_removal_lets_the_same_value_be_set_again():
    target = SimpleNamespace(flag=True)
    history = AttributeHistory(target, lambda name: True)
    restores = [history.record()]
    del target.flag
    history.skip_changes()
    target.flag = True
    restores.append(history.record())
    for restore in restores:
        restore()
        assert vars(target).pop("flag")


def test_nothing_changes_if_no_hook_runs():
    target = SimpleNamespace(work=[1])
    history = AttributeHistory(target, lambda name: True)
    history.record()
    target.work.append(2)
    history.finish()
    assert target.work == [1, 2]
