"""What psycopg's ``pipeline()`` yields in a handler.

The event's connection never enters pipeline mode. Other views and the consumer's savepoints need it between any two
statements, and a statement's error must be known before the next one runs. Statements are therefore executed at once.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from psycopg.pq import PipelineStatus


@dataclass(frozen=True, slots=True)
class ImmediatePipeline:
    """Stands in for ``Pipeline`` and ``AsyncPipeline``."""

    sync: Callable[[], object]
    status: PipelineStatus = PipelineStatus.ON
