"""Settings for property-based tests."""

from hypothesis import HealthCheck, settings


def seeded(examples: int) -> settings:
    """Use the same examples in every run, and no time limits, which a busy machine would exceed."""
    return settings(
        max_examples=examples,
        derandomize=True,
        database=None,
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
    )
