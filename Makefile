# Work, tests and the demo use cargo's dev profile. Only `build` and `build-bench` write to target/release.
CARGO ?= cargo
export CARGO

PACKAGES := $(addprefix --package holdfast-,cli controller drone proxy)
BINS := --bin holdfast $(addprefix --bin holdfast-,controller drone guard proxy)

.DEFAULT_GOAL := help
.NOTPARALLEL:
.PHONY: help demo dev check fix test test-all torture bench reference build deb image release
.PHONY: lint tidy build-bench fixtures console-images clean prerequisites

help:
	@awk -F ':.*## ' '/^[a-z%-]+:.*## / { sub(/%/, "NAME", $$1); printf "  make %-10s %s\n", $$1, $$2 }' Makefile

demo: dev ## watch keys survive the death of the leader, and of a machine with its disk
	@.ci/prerequisites.sh demo
	@tests/deploy/demo.sh

dev: prerequisites ## the programs, built quickly into target/debug
	@.cargo/rocksdb.sh debug >/dev/null
	$(CARGO) build $(BINS)

check: ## format, type-check and lint
	$(CARGO) fmt --all
	@$(MAKE) --no-print-directory lint tidy

test: ## the crates' tests, a short simulation, and the main job on real clusters; FILTER=failover:: selects any cluster tests
	@tests/suites.sh $(if $(FILTER),filter,default)

test-%: ## another suite, such as test-integration or test-upgrade; `make test-help` lists them
	@tests/suites.sh $*

test-all: ## the suites that CI does not run; continues where it was interrupted
	@tests/run-suites.sh

torture: ## break a cluster for MINUTES=60 and judge what its clients saw; needs root
	@tests/suites.sh torture

bench: ## the benchmark NAME=…, on a release build; without a name it lists them
	@tests/bench/run.sh $(NAME)

reference: prerequisites ## regenerate the pages in docs/reference that describe HTTP, flags, metrics and variables
	$(CARGO) build $(BINS) --bin test-backend
	UPDATE_GOLDENFILES=1 $(CARGO) test --package holdfast-controller --lib the_http_reference
	UPDATE_GOLDENFILES=1 $(CARGO) test --package holdfast-tests --test integration the_page_is_generated

# The commit is shown by --version, /ctrl/status and the logs. Dev builds do without, so that a commit recompiles nothing.
build: export HOLDFAST_COMMIT ?= $(shell git describe --always --dirty --exclude='*' --abbrev=12 2>/dev/null)
build: prerequisites ## the programs as they are packaged and measured, in target/release
	@.cargo/rocksdb.sh release >/dev/null
	$(CARGO) build --release --features jemalloc $(PACKAGES)

deb: build ## the Debian package, target/holdfast.deb
	@deploy/deb.sh

image: build ## the container image holdfast:dev
	@deploy/image.sh

release: build ## programs, manual pages, image and checksums of this version, in target/release-files
	@deploy/release.sh

# CONTRIBUTING.md describes the rest.

lint: prerequisites target/tools/lint/installed
	@.ci/prerequisites.sh lint
	@.cargo/rocksdb.sh debug >/dev/null
	$(CARGO) fmt --all --check
	$(CARGO) clippy --all-targets -- -D warnings
	tests/lint/run.sh

target/tools/lint/installed: tests/lint/requirements.txt
	@.ci/prerequisites.sh lint
	python3 -m venv --clear $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --requirement $<
	@touch $@

# The same test is part of `make test`; here it is compiled alone.
tidy:
	@mkdir -p target
	@CARGO_MANIFEST_DIR=$(CURDIR)/tests rustc --edition 2024 --crate-name tidy --test tests/tests/tidy/mod.rs -o target/tidy
	@target/tidy --quiet

fix: prerequisites
	tests/features/unify.py
	$(CARGO) clippy --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

# Selecting the programs' packages too lets it share most dependencies with `build`.
build-bench: build
	$(CARGO) build --release --features jemalloc $(PACKAGES) --package holdfast-bench --package holdfast-tests --bin bench --bin test-backend

# For a release. The test writes the files and reads them again. Those of an earlier release are never replaced.
fixtures:
	@test -n "$(NAME)" -a ! -e "tests/fixtures/$(NAME)" || { echo "Give NAME=, a new folder in tests/fixtures." >&2; exit 2; }
	@FILTER=upgrade::fixtures::what_this_version_writes_is_read tests/suites.sh filter
	@install -D -m 0644 -t tests/fixtures/$(NAME) target/tmp/fixtures/*

console-images:
	@.ci/prerequisites.sh images
	$(CARGO) build $(BINS) --bin test-backend
	@rm -rf target/tmp/console-images
	$(CARGO) test --package holdfast-tests --test integration -- --ignored console::images::
	install -m 0644 -t docs/images target/tmp/console-images/*.png

clean:
	$(CARGO) clean

prerequisites:
	@.ci/prerequisites.sh
