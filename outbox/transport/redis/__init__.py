"""Redis connections, cluster routing and ACL rules, shared by streams and queues."""
