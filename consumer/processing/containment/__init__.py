"""End a handler call that exceeds its limit: `timeouts` interrupts it, and `child_processes` ends its processes."""
