# The hook calls make, so that pyproject.toml alone sets ruff's version and rules.
repos:
  - repo: local
    hooks:
      - id: lint
        name: make lint (ruff and import layers)
        entry: make lint
        language: system
        pass_filenames: false
