"""The management `commands`, and `forwarding`, which ``outbox`` and ``consumer`` share."""
