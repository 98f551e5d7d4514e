"""The producer's half of kept copies.

* `describer`: tells consumers which topics have a recorded table.
* `server`: answers their requests for pages.
* `pending`: finds the version from which a consumer still awaits events.
* `scanner`: takes and deletes the snapshots, beside the relay's loop.
"""
