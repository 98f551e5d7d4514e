"""The code that an application would use without a library.

`relay`, `consumer` and `consumer_django` drain a backlog in the suites of the same names. `pipeline` runs a relay and a
consumer as processes for the ``steady`` suite.
"""
