# The documentation site: `make docs` builds it, `make docs-serve` previews it.
# docs/site/hooks.py derives the navigation from docs/contents.md.
site_name: outbox-consumer
site_description: A transactional outbox and idempotent consumer for PostgreSQL and Redis/Valkey
docs_dir: docs
site_dir: build/site
exclude_docs: site/
not_in_nav: /repository/ # copies of linked source files
# Source links point to repo_url if it is set, and otherwise to copies in the site.
# repo_url: https://…
strict: true
use_directory_urls: false # allows browsing without a server
hooks: [docs/site/hooks.py]
watch: [README.md, CONTRIBUTING.md, INTERNALS.md, tests/README.md, benchmarks/README.md, examples, outbox, consumer]

theme:
  name: material
  font: false # avoids external requests
  features: [navigation.tabs, navigation.indexes, navigation.top, navigation.footer, toc.follow, content.code.copy, search.suggest, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}
extra_css: [assets/site.css]
extra:
  generator: false

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_options: {warn_unknown_params: false}
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_source: false
            show_symbol_type_heading: true
            signature_crossrefs: true

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # GitHub-style anchors
  - pymdownx.highlight
  - pymdownx.inlinehilite
  - pymdownx.superfences

validation:
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
