from pathlib import Path


def password():
    """Return the current password. With a token login, the scenario replaces it."""
    return Path("password").read_text()
