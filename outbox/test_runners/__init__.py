"""Support for applications' tests that needs no setup: `running_test` detects one, and `django_flush` cleans up."""
