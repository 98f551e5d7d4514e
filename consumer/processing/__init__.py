"""Turn deliveries into outcomes."""
