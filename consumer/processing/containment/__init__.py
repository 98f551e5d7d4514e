"""End a handler call that exceeds its limit.

* `deadlines`: the thread that notices when a call reaches a limit.
* `timeouts`, `child_processes`: interrupt the call, and end its processes.
"""
