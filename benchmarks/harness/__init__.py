"""Run and measure the variants of a suite.

`measure` starts the servers and takes measurements, for which `processes` reads CPU time and memory. `environments`
installs other libraries. `pipeline` runs an outbox library to measure it, and `deployment` runs one to inject failures.
For the ``recovery`` suite, `site` runs two services on one of the `topologies`, and `audit` checks their events.
For ``interfaces``, `history` fills a site, and `dashboard` submits the dashboard's forms.
"""
