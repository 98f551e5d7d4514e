"""The services of "Two services": a catalog with a recorded table, and a store that copies its prices."""
