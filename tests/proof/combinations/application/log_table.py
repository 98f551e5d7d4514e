"""A log handler that reads and writes through the application's database. Like many, it lets its errors propagate."""

import logging

COUNT = "SELECT count(*) FROM logs"
INSERT = "INSERT INTO logs VALUES (:level, :action)"
#: The actions of the records that this process has stored.
stored = set()


class TableHandler(logging.Handler):
    def __init__(self, store):
        super().__init__()
        self._store = store

    def emit(self, record):
        action = getattr(record, "action", None)
        self._store({"level": record.levelname, "action": action})
        stored.add(action)


def install(store):
    """Call `store` with the parameters of `INSERT` for each record, at every level."""
    handler = TableHandler(store)
    for name in ("outbox", "consumer", "shop"):
        logger = logging.getLogger(name)
        logger.setLevel(logging.DEBUG)
        logger.addHandler(handler)
