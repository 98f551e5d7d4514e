"""Three services with a database each, which take an order from placement to payment or cancellation.

docs/how-to/several-services.md explains and runs them.
"""
