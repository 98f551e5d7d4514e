"""The base class of the objects that a handler receives in place of a driver's."""

from __future__ import annotations

from typing import Any


class Proxy:
    """Passes attributes to `_real`, and is an instance of its class, because libraries dispatch on that."""

    _real: Any

    @property  # type: ignore[misc]  # read-only
    def __class__(self) -> Any:
        return self._real.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in self.__dict__:
            self.__dict__[name] = value
        else:
            setattr(self._real, name, value)
