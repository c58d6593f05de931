# The commands for daily work. These four work in a fresh clone on Debian 12, if Rust is installed.
#
#   make demo           a simulated cluster survives four disasters; under a minute after the build
#   make test           the gate: tests against real servers, which it installs if they are missing
#   make test-long      the gate's tests and the slow ones, optimised: all routes, versions and faults
#   make prove          every promise at full size, one line per figure; takes hours and needs a quiet machine
#
# `make help` lists all of them.

SHELL := /bin/bash
# If Rust was just installed, the PATH of an open shell does not contain cargo yet.
export PATH := $(PATH):$(HOME)/.cargo/bin

CARGO ?= cargo
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
SELENIUM_PYTHON := $(TARGET_DIR)/fixtures/selenium/bin/python
# The demo needs one backend, which builds in half of the time. With log files, its program can also `init`.
DEMO := --locked --package driftless --no-default-features --features sqlite,files
# How many seeds `make sim` runs.
SEEDS ?= 1000
# How long `make fuzz` runs each target.
SECONDS_EACH ?= 600

.PHONY: help demo test test-long servers servers-long lint fmt tidy dist monitoring chart sim mutants bench figures prove
.PHONY: schema images book workflows chaos terraform fuzz fixtures

help: ## lists the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 24

demo: ## a simulated cluster survives a deleted role, a wipe, a lost region, and the loss of both
	@scripts/needs.sh build
	$(CARGO) build $(DEMO)
	@$(CARGO) run --quiet $(DEMO) -- demo

test: ## the gate: every backend against a real server, in minutes
	@scripts/test.sh

test-long: ## the gate's tests and the slow ones, optimised; the documents; moto; a browser; clippy with each feature alone
	@scripts/test.sh long
	@tests/pages/run.sh
	@tests/aws/run.sh
	@scripts/needs.sh browser && $(SELENIUM_PYTHON) tests/browser/page.py
	@scripts/lint.sh features

servers: ## installs what the gate needs (root or sudo, for apt); does nothing if nothing is missing
	@scripts/needs.sh build servers

servers-long: ## the same for the long tier and the proofs: also a newer etcd, and DynamoDB Local
	@scripts/needs.sh build servers long

lint: ## ruff, mypy and shellcheck on the scripts; formatting and clippy on the Rust code
	@scripts/needs.sh lint
	@scripts/lint_scripts.sh
	@scripts/lint.sh

fmt: ## formats the code
	$(CARGO) fmt --all

tidy: ## style as a test
	$(CARGO) test --locked --quiet --workspace --test tidy

dist: ## an archive with the program and a Debian package with its service, in target/dist
	@scripts/needs.sh build
	@scripts/dist.sh

schema: ## writes the JSON Schema of the configuration, the table of kinds, and the snapshots of messages (needs jq)
	DRIFTLESS_WRITE_SCHEMA=1 $(CARGO) test --locked --quiet --workspace --lib --test it -- schema_tests catalog::tests snapshot_tests their_snapshot
	@scripts/chart.sh update

fixtures: servers-long ## writes what this version stores into tests/fixtures, for a release; refuses a version that is there
	DRIFTLESS_WRITE_FIXTURES=1 $(CARGO) test --locked --workspace --test it formats::writer -- --ignored

images: ## makes the README's screenshot and recording
	@scripts/needs.sh build browser
	$(CARGO) build $(DEMO)
	DRIFTLESS=$(TARGET_DIR)/debug/driftless $(SELENIUM_PYTHON) scripts/images.py

book: ## the documents as a site, in target/book (needs mdbook)
	@scripts/book.py

monitoring: ## the alert rules and the dashboard (needs promtool)
	@scripts/monitoring.sh

chart: ## the Helm chart (needs helm)
	@scripts/chart.sh

terraform: ## the Terraform module on moto, and driftless on what it makes (needs micromamba)
	@scripts/needs.sh build terraform
	@tests/aws/run.sh Terraform

workflows: ## the GitHub workflows (needs actionlint, which uses shellcheck if it is installed)
	actionlint

sim: ## the engine under SEEDS=N seeds of faults (SEED=n replays one)
	$(if $(SEED),DRIFTLESS_SEED=$(SEED),DRIFTLESS_SEEDS=$(SEEDS)) $(CARGO) test --locked --release --package driftless-engine --test sim -- --nocapture

chaos: servers-long ## COUNT=300 random sequences of disasters, and ROUTINE=100 of ordinary events (SEED=n or REPLAY='…' repeats one)
	$(CARGO) test --locked --workspace --profile long --test chaos

mutants: servers ## breaks the invariants and the rules for DynamoDB's shards, one at a time; a test of the gate must fail each time
	@scripts/mutants.sh

fuzz: ## feeds hostile bytes to each parser, for SECONDS_EACH=600 (FUZZ="pgoutput configuration" runs only these)
	@scripts/needs.sh build fuzz
	@SECONDS_EACH=$(SECONDS_EACH) scripts/fuzz.sh $(FUZZ)

bench: ## engine throughput and delay from commit to visible (BENCH="peers far" runs others; scripts/bench.sh --list names them)
	@scripts/bench.sh $(or $(BENCH),own)

figures: servers-long ## one run of the benchmarks, from which it writes the figures and charts of the documents; takes hours
	@scripts/bench.sh figures

prove: servers-long ## every promise at full size (PROVE="pgbench failover" runs only these; scripts/prove.sh --list names them)
	@scripts/prove.sh $(PROVE)
