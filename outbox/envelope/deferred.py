"""A job that exceeds the default size limit, and is encoded only once the limit of its writer is known."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from outbox.envelope.events import Job

_ENCODED = ("payload", "data")


class DeferredJob(Job):
    """Its ``payload`` and ``data`` are unset until `encode` is called."""

    @classmethod
    def of(cls, empty: Job, build: Callable[[int | None], Job]) -> DeferredJob:
        """Return a job with the fields of `empty`, and the payload of the job that `build` returns.

        Args:
            build: Takes the limit in bytes, or None for no limit. It raises InvalidEvent for a larger payload.
        """
        job = object.__new__(cls)
        object.__setattr__(job, "_build", build)
        for field in dataclasses.fields(empty):
            if field.name not in _ENCODED:
                object.__setattr__(job, field.name, getattr(empty, field.name))
        return job

    def encode(self, max_bytes: int | None) -> None:
        if build := vars(self).get("_build"):
            job = build(max_bytes)
            for name in _ENCODED:
                object.__setattr__(self, name, getattr(job, name))
            object.__setattr__(self, "_build", None)

    def __getattr__(self, name: str) -> Any:
        """Encode without a limit, for code other than a writer that reads the payload."""
        if name in _ENCODED:
            self.encode(None)
        return object.__getattribute__(self, name)
