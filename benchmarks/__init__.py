"""Comparative benchmarks, run on temporary servers.

* `suites`: what is measured, with one module per comparison.
* `baselines`: the hand-written code and the other libraries that this project is compared with.
* `workload`: the application code that the variants share, and this project's adapters.
* `harness`: servers, processes and measurements.
* `reporting`: summaries, tables and plots.

Other libraries run in virtual environments without this project's dependencies, so no ``__init__.py`` imports anything.
"""
