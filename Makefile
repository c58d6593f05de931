# The commands for daily work. Each works in a fresh clone on Debian 12, if Rust is installed.
#
#   make demo           a live replica with a writer, a kill -9, a resume and a verify; under a minute after the build
#   make test           every test against real servers, which it installs if they are missing
#   make prove          every claim at full size, one line per figure; takes hours and needs a quiet machine
#
# `make help` lists all of them.

SHELL := /bin/bash
# If Rust was just installed, the PATH of an open shell does not contain cargo yet.
export PATH := $(PATH):$(HOME)/.cargo/bin

CARGO ?= cargo
# The demo needs one backend, which builds in half of the time.
DEMO := --locked --profile demo --bin driftless --no-default-features --features sqlite
# How many seeds `make sim` runs.
SEEDS ?= 1000
# The simulation derives some of its seeds from the commit. So each commit tests new seeds, and can repeat them.
export DRIFTLESS_COMMIT := $(shell git rev-parse HEAD 2>/dev/null || echo none)

.PHONY: help demo test servers lint fmt tidy drill dist monitoring chart sim mutants bench bench-peers prove

help: ## lists the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 24

demo: ## a live SQLite replica with a writer, a kill -9, a resume and a verify
	@scripts/needs.sh build
	$(CARGO) build $(DEMO)
	@$(CARGO) run --quiet $(DEMO) -- demo

test: servers ## every test, against real servers
	@scripts/test.sh

servers: ## installs what the tests need (root or sudo, for apt); does nothing if nothing is missing
	@scripts/needs.sh build servers

lint: ## formatting, and clippy with every set of features
	@scripts/lint.sh

fmt: ## formats the code
	$(CARGO) fmt --all

tidy: ## style and layering as a test
	$(CARGO) test --locked --quiet --test tidy

drill: servers ## the rehearsal of a failover (TELEPORT=/usr/local/bin/teleport uses a real auth server)
	$(if $(TELEPORT),TELEPORT=$(abspath $(TELEPORT))) $(CARGO) test --locked --test it drill:: -- --nocapture

dist: ## an archive with the program and a Debian package with its service, in target/dist
	@scripts/needs.sh build
	@scripts/dist.sh

monitoring: ## the alert rules and the dashboard (needs promtool)
	@scripts/monitoring.sh

chart: ## the Helm chart (needs helm)
	@scripts/chart.sh

sim: ## the engine under SEEDS=N seeds of faults (SEED=n replays one)
	$(if $(SEED),DRIFTLESS_SEED=$(SEED),DRIFTLESS_SEEDS=$(SEEDS)) $(CARGO) test --locked --release --test sim -- --nocapture

mutants: ## breaks rules of the engine and of DynamoDB streams, one at a time; a test must fail each time
	@scripts/mutants.sh

bench: ## engine throughput and delay from commit to visible
	@scripts/bench.sh own

bench-peers: servers ## driftless beside native replication and pg_recvlogical (PostgreSQL), make-mirror (etcd), bare loops (DynamoDB)
	@scripts/bench.sh peers

prove: servers ## every claim at full size (PROVE="3.4 3.5" runs only these)
	@scripts/prove.sh $(PROVE)
