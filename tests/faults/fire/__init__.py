"""Kill job producers, workers and relays at random under load: ``make soak-jobs SECONDS=60``.

Two producers record jobs and two enqueue them, with delays, priorities, LIFO order and duplicate IDs. There is no
separate scheduler: each worker promotes due jobs in its own queue and reclaims expired claims in all queues. Idle
workers of a second queue therefore take the scheduler role.

Afterwards, each accepted job must have exactly one effect, no job may have started early, and Redis may contain only
documented keys, without a TTL.
"""
