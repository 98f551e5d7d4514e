"""Run workers in threads and processes, and shut them down.

- `threads`: a pool of workers in one process.
- `slots`: each consumer's shared state and crash records.
- `supervisor`, `forking`, `children`: start and replace worker processes.
- `forwarding`: send their measurements to the process that serves metrics.
- `hosted`: a worker inside an application's process.
- `shutdown`: the drain deadline.
- `monkey_patching`: detect gevent and eventlet.
"""
