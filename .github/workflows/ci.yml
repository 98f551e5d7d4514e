name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 120  # only catches hangs
    container:
      # .ci/run needs root on Debian. This image also has git, make, and a Python that can run Django 6.
      image: python:3.13-bookworm
      # Tests kill process trees and wait for them to disappear, so process 1 must reap orphans.
      # The test servers keep their data in /dev/shm if it has more than 2 GB free.
      options: --init --shm-size=4g
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # the upgrade tests extract earlier releases from the history
          persist-credentials: false
      - name: Let root use the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install Debian's Python 3.11, the oldest supported version, for the main test run
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends python3-venv
      - run: bash .ci/run
