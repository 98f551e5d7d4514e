"""The producer's half of kept copies.

* `describer`: tells consumers which topics have a recorded table.
* `server`: answers their requests for pages.
* `scanner`: takes and deletes the snapshots, beside the relay's loop.
"""
