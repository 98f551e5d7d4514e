"""Run one application over a pairwise cover of stacks, launchers, add-ons, routes, logins and disturbances.

* `cover`: the dimensions and their values. A new feature adds a value.
* `application/`: the application, written as the guides teach. Its `oracle` compares a handler with a direct call.
* `servers`, `route`, `deployment`: what it runs on, how it reaches PostgreSQL, and its processes.
* `scenario`: the steps of a run, and the checks that every run must pass.
"""
