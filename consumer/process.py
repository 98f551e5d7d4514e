"""Compatibility import path for `consumer.processing`."""

from consumer.processing.outcomes import Outcome
from consumer.processing.processor import Processor

__all__ = ["Outcome", "Processor"]
