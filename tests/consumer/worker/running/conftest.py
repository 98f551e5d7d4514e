"""The harness for workers that run in the background."""

from tests.support.concurrency import harness  # noqa: F401
