"""Deduplicating requests, webhooks and scheduled jobs with `consumer.first_time`."""
