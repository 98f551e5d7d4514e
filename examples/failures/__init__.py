"""Common ways to lose or duplicate work with PostgreSQL and Redis, reproduced on real servers and processes.

Each scenario runs twice: ``naive_*`` is a typical implementation, and ``outbox_*`` uses this library.

* `system`    the payment workload and its outcome counts
* `harness`   temporary servers, databases and processes
* `crashes`   worker crashes with BRPOP, early acknowledgement and deduplication in Redis
* `slow`      a worker that exceeds the visibility timeout
* `losses`    Redis data loss through eviction, SIGKILL and power failure
* `failover`  promotion of a lagging replica
* `restores`  a restored database and a staging copy
* `trims`     stream trimming and its effect on the reported ``lag``
* `polling`   an outbox polled by ID
* `runner`    the command line and the result table

Run ``make failures`` or ``python -m examples.failures``.
"""
