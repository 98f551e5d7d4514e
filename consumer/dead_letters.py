"""Public functions for requeueing and discarding dead letters."""

from consumer.operations.dead_letters import Progress, SelectedDeadLetters, SkipReason, choose, discard, requeue

Chosen, Kept = SelectedDeadLetters, SkipReason  # released names

__all__ = ["Chosen", "Kept", "Progress", "SelectedDeadLetters", "SkipReason", "choose", "discard", "requeue"]
