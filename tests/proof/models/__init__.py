"""Random operations on real servers, compared with reference models such as `promises`."""
