"""Run workers in threads and processes, and shut them down."""
