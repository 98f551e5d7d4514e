# Everything a developer runs. `make help` lists it.
PYTHON ?= python3
VENV   ?= .venv
BIN    := $(VENV)/bin
# Every worker has servers of its own; there are more of them than small machines have cores, since tests wait a lot.
# One process, as for --pdb: make test WORKERS=
WORKERS ?= --numprocesses=3 --dist=loadgroup
READY  := $(VENV)/.ready-$(shell cksum < pyproject.toml | cut -d' ' -f1)

.DEFAULT_GOAL := help
.PHONY: help setup demo failures test test-long check lint types audit docs docs-serve pictures reference bench bench-full behaviour bench-publish bench-guard soak fire crash-points models matrix mutants fuzz sabotage clean

help:  ## list what can be made
	@awk -F':.*## ' '/^[a-z-]+:.*## /{printf "  make %-13s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

$(READY): pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "Python 3.11 or newer is needed; say which with: make PYTHON=python3.12 $(MAKECMDGOALS)"; exit 1; }
	@echo "Setting up $(VENV) (first run only) ..."
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[dev]'
	@touch $@

setup: $(READY)  ## make the virtual environment (.venv) with everything for development

demo: $(READY)  ## the wallet demo: crashes, duplicates and late events on real servers, expected beside actual
	@$(BIN)/python -m examples.wallet

failures: $(READY)  ## the failure gallery: each classic loss, the naive way beside ours, on every server there is (1 minute)
	@$(BIN)/python -m examples.failures $(ARGS)

test: $(READY)  ## the tests, on embedded PostgreSQL and Valkey, or DATABASE_URL and REDIS_URL (10 minutes)
	@$(BIN)/python -m pytest $(WORKERS) $(ARGS)

test-long: $(READY)  ## what `make test` leaves out because it takes long: soak, clusters, poolers, stand-bys, gallery (15 minutes)
	@$(BIN)/python -m pytest -m long $(WORKERS) $(ARGS)

lint: $(READY)
	@$(BIN)/ruff check . && $(BIN)/ruff format --check .

types: $(READY)
	@$(BIN)/mypy

check: lint types test  ## lint, types and tests; CI runs this and test-long

reference: $(READY)  ## write what docs/reference/ has from the code: settings, commands, tables, errors, wire format
	@$(BIN)/python -m docs.site.reference

pictures: $(READY)  ## take the documentation's pictures of the dashboard anew, with Chromium
	@DASHBOARD_PICTURES=docs/images $(BIN)/python -m pytest -q tests/consumer/dashboard/test_browser.py -k pictures

docs: export NO_MKDOCS_2_WARNING = 1
docs: $(READY)  ## build the documentation site in build/site; a warning is an error
	@$(BIN)/mkdocs build --quiet && echo "Open build/site/index.html"

docs-serve: export NO_MKDOCS_2_WARNING = 1
docs-serve: $(READY)  ## show the documentation on http://127.0.0.1:8000 while you write it
	@$(BIN)/mkdocs serve

audit: $(READY)  ## known vulnerabilities in what users install (asks osv.dev)
	@$(BIN)/python .ci/audit.py

bench: $(READY)  ## measure ours beside what one would write by hand: a table, and JSON in benchmarks/results.json (minutes)
	@$(BIN)/python -m benchmarks $(ARGS)

bench-full: $(READY)  ## the same, beside other libraries, which are installed for it, and with tables of up to 50 million rows (an hour)
	@$(BIN)/python -m benchmarks --full $(ARGS)

behaviour: $(READY)  ## try what ours and other outbox libraries do when something goes wrong: a table in the documentation (10 minutes)
	@$(BIN)/python -m benchmarks.behaviour $(ARGS)

bench-publish: $(READY)  ## put what was measured into the documentation: plots and tables; ARGS: files other than benchmarks/results.json
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[benchmarks]'
	@$(BIN)/python -m benchmarks.publish $(ARGS) && $(BIN)/python -m docs.site.reference

bench-guard: $(READY)  ## fail when relay, consumer or writer have become much slower than what benchmarks/ratios.json says (1 minute)
	@$(BIN)/python -m benchmarks.guard $(ARGS)

SECONDS ?= 60
soak: $(READY)  ## every fault at random under load, then every invariant; goes on where it was stopped: make soak SECONDS=3600 ARGS=--cluster
	@$(BIN)/python -m tests.faults.soak $(SECONDS) $(ARGS)

fire: $(READY)  ## jobs while producers, workers and relays are killed at random: make fire SECONDS=60 ARGS="--cluster --server redis7"
	@$(BIN)/python -m tests.faults.fire $(SECONDS) $(ARGS)

models: $(READY)  ## thousands of random steps on real servers, each compared with what is promised: make models ARGS="--steps 10000 --seed 2"
	@$(BIN)/python -m tests.proof.models $(ARGS)

fuzz: $(READY)  ## a million broken inputs to everything that reads from outside, and a real consumer: make fuzz ARGS="--seed 2"
	@$(BIN)/python -m tests.proof.fuzz $(ARGS)

crash-points: $(READY)  ## kill everything at each of its exchanges with PostgreSQL and Redis, one by one (minutes); ARGS=--help
	@$(BIN)/python -m tests.proof.crash_points $(ARGS)

sabotage: $(READY)  ## break the code in seven ways, and see that soak, crash points and models complain (15 minutes)
	@$(BIN)/python -m tests.proof.sabotage $(ARGS)

matrix: $(READY)  ## part of the tests, and a soak, with each version of PostgreSQL, Redis, Python and packages (20 minutes)
	@$(BIN)/python -m tests.proof.matrix $(ARGS)

mutants: $(READY)  ## put small faults into what decides, one at a time, and see whether a test notices: make mutants ARGS="--only relay --sample 50"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check coverage
	@$(BIN)/python -m tests.proof.mutants $(ARGS)

clean:  ## remove the virtual environment and caches
	@rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
