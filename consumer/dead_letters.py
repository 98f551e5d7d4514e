"""Public functions for requeueing and discarding dead letters."""

from consumer.operations.dead_letters import Chosen, Kept, Progress, choose, discard, requeue

__all__ = ["Chosen", "Kept", "Progress", "choose", "discard", "requeue"]
