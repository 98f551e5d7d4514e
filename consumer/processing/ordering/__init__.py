"""The rules for order: `key_order` for `Order.KEY`, and `version_rules` for `Order.LATEST` and `Order.NEXT`."""
