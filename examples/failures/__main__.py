"""``python -m examples.failures`` runs the failure scenarios."""

from examples.failures.runner import main

if __name__ == "__main__":
    raise SystemExit(main())
