"""What this project is compared with: `hand_written` code and other `libraries`."""
