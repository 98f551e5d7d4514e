"""The services of "Copy a table": a catalog with a recorded table, and a store that copies its prices."""
