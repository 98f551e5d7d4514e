"""Public functions for republishing retained events."""

from outbox.operations.replay import Selection, Step, check_consumer, replay, replay_positions, survey

__all__ = ["Selection", "Step", "check_consumer", "replay", "replay_positions", "survey"]
