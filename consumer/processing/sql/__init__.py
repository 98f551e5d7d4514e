"""Read a handler's SQL with `lexer` and `text`, and send several statements per round trip with `pipeline`."""
