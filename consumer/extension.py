"""TRANSITION: the consumer's side of the outbox commands."""
