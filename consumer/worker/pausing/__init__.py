"""Pause at the failure `limits` or for an `operator`, and say so in the `status_report`."""
