"""`Order.KEY`: one reader for each of the `lanes`, a `sequencer` for stream order, and `locked_keys`."""
