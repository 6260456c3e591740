# `make demo` shows the scheduler at work, `make test` runs the tests, `make prove` runs the long
# tests.

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help
.PHONY: help setup build dev demo test prove lint fix golden sim fuzz bench bench-peers chaos soak
.PHONY: mixed package image smoke book

# The set-up creates this folder if the machine's Node.js is missing or too old.
export PATH := $(CURDIR)/.tools/node/bin:$(PATH)

# Optimised programs with assertions, in target/prove: for proofs and load generators. Always the
# whole workspace: a part of it selects other features of the dependencies and compiles them again.
PROFILE ?= prove
PROGRAMS := cargo build --quiet --locked --profile $(PROFILE) --workspace --bins

# What users run, in target/release. PGO=0 builds a slower node in less than half the time.
RELEASE := scripts/release.sh

# The two commands of `make bench`. docs/explanation/benchmarks.md has the results.
JOBS = .tools/python/bin/python tests/bench/jobs/run.py $(LOADS) \
    $(if $(AGAINST),--against $(AGAINST))
CLUSTER_BENCH = SCHED_TEST_BINARIES=$(CURDIR)/target/release target/$(PROFILE)/bench $(BENCH) \
    $(if $(AGAINST),--against $(AGAINST)/target/release)

CHAOS_FLAGS = $(if $(SECONDS),--seconds $(SECONDS)) $(if $(SEED),--seed $(SEED)) \
    $(if $(MIXES),--mixes $(MIXES))

# The test programs that have golden files.
GOLDEN_PROGRAMS := --test golden --test encoding --test origins --test files --test command_line \
    --bin schedcli

help: ## list the targets
	@awk -F':.*## ' '/^[a-z-]+:.*## / {printf "  make %-11s %s\n", $$1, $$2}' Makefile

setup:
	@scripts/setup.sh build

build: setup ## compile schednode, schedworker and schedcli; the first build takes several minutes
	@scripts/build.sh

demo: build ## run three nodes and real tasks here, and kill the leader; KEEP=1 keeps them running
	@scripts/demo.sh

dev: ## for contributors: from now on, compile incrementally
	@scripts/setup.sh dev
	scripts/build.sh

test: ## run the quick tests; ALL=1 adds those of CI; ONLY=core selects folders, files or names
	@scripts/test.sh $(if $(ALL),--tier=ci) $(if $(TURN),--turn=$(TURN)) -- $(ONLY)

prove: ## run the outstanding long proofs; STATUS=1 lists them; ONLY=model selects; most need root
	@scripts/prove.sh $(if $(STATUS),--status) $(if $(SEED),--seed=$(SEED)) -- $(ONLY)

lint: ## check formatting, clippy, documentation, dependencies and advisories; changes nothing
	@scripts/setup.sh build lint
	scripts/lint.sh

fix: setup ## apply formatting and clippy's suggestions
	@cargo fmt --all
	if [ -x .tools/python/bin/python ]; then
	    .tools/python/bin/python -m ruff format --quiet --no-cache
	fi
	if [ -d clients/typescript/node_modules ]; then
	    npm run --silent --prefix clients/typescript format
	fi
	cargo clippy --locked --workspace --all-targets --fix --allow-dirty --allow-staged

golden: build ## rewrite the expected output of golden tests; review the diff
	@export UPDATE_GOLDEN=1
	cargo test --locked --workspace $(GOLDEN_PROGRAMS)
	cargo test --locked --workspace --lib -- \
	    openapi settings_doc_page calls_and_fields_are_only_added
	git --no-pager diff --stat

sim: setup ## run the simulation: SEEDS=N seeds, beginning with SEED=S; LOG=1 prints the events
	@SIM_SEED=$${SEED:-1} SIM_SEEDS=$${SEEDS:-1} $${LOG:+env SIM_LOG=1} \
	    cargo test --locked --profile prove --workspace --test simulation -- --exact \
	    invariants_hold_for_all_seeds --nocapture

fuzz: ## fuzz one parser: TARGET=rule SECONDS=60
	@scripts/fuzz.sh "$(TARGET)" "$(or $(SECONDS),60)"

bench: setup ## measure the release build; AGAINST=DIR compares it with another checkout
	@scripts/setup.sh client
	$(PROGRAMS)
	$(RELEASE)
	$(if $(BENCH),,$(JOBS))
	$(if $(LOADS),,$(CLUSTER_BENCH))

bench-peers: setup ## the same loads beside other job queues; LOADS="backlog steady" selects
	@scripts/setup.sh client peers
	$(RELEASE)
	$(JOBS) --peers

chaos: setup ## run a cluster under real faults: MINUTES=60, MIXES=…, SECONDS per mix; needs root
	@scripts/setup.sh client prove
	$(PROGRAMS)
	target/$(PROFILE)/chaos --minutes "$${MINUTES:-60}" $(CHAOS_FLAGS)

soak: setup ## run a cluster under kills and frequent snapshots, and report what grows: MINUTES=100
	@scripts/setup.sh client
	@$(PROGRAMS)
	target/$(PROFILE)/soak --minutes "$${MINUTES:-100}"

mixed: build ## run nodes of the last release and of this checkout in one cluster
	@scripts/setup.sh client
	PROFILE=dev scripts/mixed.sh

package: setup ## build a Debian package, archive, image, wheels and npm archive in target/packages
	@scripts/setup.sh package client
	$(RELEASE)
	scripts/package.sh

image: build ## build a container image from local binaries; BINARIES=build compiles inside it
	@[ "$${BINARIES:-}" = build ] || $(RELEASE)
	deploy/image.sh

book: ## build docs/ as a book with search, in target/book
	@scripts/setup.sh book
	.tools/bin/mdbook build docs

smoke: build ## test each form of deployment that this machine supports: start, run one task, stop
	@deploy/smoke.sh
