"""The producer's half of kept copies.

* `claims`: makes this outbox the owner of its recorded topics.
* `describer`: tells consumers which topics have a recorded table.
* `maintainer`: renews the tables' trigger functions, and notes the migrations after which copies resync.
* `server`: answers their requests for pages.
* `pending`: finds the version from which a consumer still awaits events.
* `scanner`: takes and deletes the snapshots, beside the relay's loop.
* `background`: the threads of the scanner and the maintainer.
"""
