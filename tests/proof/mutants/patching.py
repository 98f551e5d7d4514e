"""Apply a mutation to code that is already loaded."""

from __future__ import annotations

import gc
import hashlib
import inspect
import re
import sys
import types
from collections.abc import Callable, Iterator
from functools import _lru_cache_wrapper
from pathlib import Path
from typing import Any

from tests.proof.mutants.mutations import Mutation
from tests.proof.mutants.targets import (
    MODULES,
)
from tests.support.heap import instances_of


def track_scripts() -> set[str]:
    """Return a set that collects the paths of the Lua scripts executed from now on."""
    from outbox.transport.redis.checkpoints import CheckpointStore
    from outbox.transport.redis.relayed import RelayedTransport

    executed: set[str] = set()
    texts = {module: Path(module).read_text() for module in MODULES if module.endswith(".lua")}

    def tracked(run: Callable[..., Any]) -> Callable[..., Any]:
        def method(self: Any, script: Any, *arguments: Any, **options: Any) -> Any:
            executed.update(module for module, text in texts.items() if text in script.text)
            return run(self, script, *arguments, **options)

        return method

    for owner, name in ((RelayedTransport, "_script"), (CheckpointStore, "_run")):
        setattr(owner, name, tracked(getattr(owner, name)))
    return executed


def apply_mutation(mutation: Mutation, old: str) -> None:
    """Apply a mutation to the loaded code."""
    new = mutation.applied(old)
    if mutation.path.endswith(".lua"):
        from outbox.transport.redis.scripts import Script

        for script in instances_of(Script):
            text = script.text.replace(old, new)
            object.__setattr__(script, "text", text)
            object.__setattr__(script, "sha", hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest())
        return
    module = sys.modules[mutation.path.removesuffix(".py").replace("/", ".")]
    code = compile(new, str(module.__file__), "exec")
    if mutation.function:
        (changed,) = [each for each in _codes(code) if each.co_qualname == mutation.function][-1:]
        for function in instances_of(types.FunctionType):
            before = function.__code__
            if (before.co_filename, before.co_qualname) == (module.__file__, mutation.function):
                function.__code__ = changed
        if mutation.function.endswith(".__init__"):  # reinitialize instances that were created during collection
            kind = getattr(module, mutation.function.partition(".")[0])
            names = inspect.signature(kind).parameters
            for instance in [each for each in gc.get_objects() if type(each) is kind]:
                if all(hasattr(instance, name) for name in names):
                    instance.__init__(**{name: getattr(instance, name) for name in names})
    else:
        fresh = types.ModuleType(module.__name__)
        sys.modules[module.__name__] = fresh  # dataclasses look up their module
        exec(code, vars(fresh))  # noqa: S102  # our own module
        sys.modules[module.__name__] = module
        _replace(module, fresh)
    for cached in instances_of(_lru_cache_wrapper):
        if str(cached.__module__).startswith(("outbox", "consumer")):
            cached.cache_clear()


def _codes(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            yield from _codes(each)


def _replace(module: types.ModuleType, fresh: types.ModuleType) -> None:
    """Update module and class constants, including imported copies."""
    plain = str | bytes | int | float | dict | set | frozenset | tuple | list | re.Pattern
    for name, value in list(vars(module).items()):
        other = getattr(fresh, name, None)
        if isinstance(value, type) and value.__module__ == module.__name__:
            for part, inside in list(vars(value).items()):
                if isinstance(inside, plain) and not part.startswith("__") and inside != vars(other).get(part):
                    setattr(value, part, vars(other)[part])
        elif isinstance(value, plain) and not name.startswith("__") and value != other:
            for each in list(sys.modules.values()):
                if vars(each).get(name) is value:
                    setattr(each, name, other)
