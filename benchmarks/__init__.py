"""Comparative benchmarks, run on temporary servers.

Each suite measures variants of one workload: this project, hand-written equivalents and other libraries. `measure`
takes the measurements, `report` summarizes them, `publish` stores them for the documentation, and `manual` formats
them. `capacity` extrapolates the results to higher rates. `behavior` compares failure handling, and `peers` contains
the adapter for each library.
"""
