"""Names the replacement of ``init_app``."""


def __getattr__(name: str) -> object:
    if name == "init_app":
        raise ImportError("init_app was removed: instead of init_app(consumer, app), write Consumer(…, database=db)")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
