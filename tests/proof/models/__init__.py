"""Random operations on real servers, compared with the reference model in `promises`."""
